"""Record the arguments of steps with an `effect_key`, so that an interrupted call can be repeated with the same ones.

Before each attempt, an event of the kind `tallystick.call` gets the step's name and one of these members:

    arguments     the arguments themselves
    stored        a reference to a payload with them, if they are too large for an event
    difference    how their JSON text differs from that of the previous call of the same function, which is the event at
                  the seq `base`. `first` is the seq of the complete copy with which these differences begin.

The cause of the attempt's begin names the seq of that event. Small arguments go in the same commit as the begin, if the
client knows where the log ends.

A new complete copy is stored once the differences together are as large as the last one. So a chat that is passed to
each call takes space in proportion to its length, and reading one call reads about twice its size.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final, cast

from msgspec import Struct

from tallystick._model.digests import DIGEST_CHARS
from tallystick._model.json import JSON, PAYLOAD, JSONLike, decode, encode
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Compacted, Invalid, NotFound, Reason
from tallystick.history.diff_operations import MUTATION_BYTES
from tallystick.runs.call_identity.identity import function_in
from tallystick.runs.serialization.large_results import INLINE_BYTES, RESULT_BYTES, find_payloads
from tallystick.secrets.escaping import with_visible_escapes

if TYPE_CHECKING:
    from tallystick.agents.agent import Agent

CALL: Final = "tallystick.call"
"""Kind of the event with the arguments of a step that has a key."""

WHOLE_BYTES: Final = 4 * 1024
"""Arguments up to this size are always stored as they are."""

CHAIN_ENTRIES: Final = 2000
"""Maximum distance in the log from the arguments of a call back to the complete copy that they need."""

SEARCHED_ENTRIES: Final = 200
"""Entries at the end of the log in which a run looks for the last call of an earlier run."""

KEPT_CHARS: Final = 2 * RESULT_BYTES
KEPT_FUNCTIONS: Final = 100
"""Limits for the last arguments of each function, which a run keeps in memory. The oldest are dropped first."""

_CAUSE: Final = "arguments:"

logger = logging.getLogger(__name__)

MATCH_CHARS: Final = 48
"""Length of the piece that is searched for in the earlier text. Shorter shared parts count as new."""

SEARCHES: Final = 200
"""Maximum number of such searches for one text. What is left after them counts as new, except for a shared end."""

type Piece = str | list[int]
"""New text, or the start and the end of a part of the earlier one."""


class _Recorded(Struct, frozen=True):
    """The arguments in the event at `seq`, as JSON text.

    Attributes:
        first_seq: the event with the complete copy.
        left_bytes: what further differences may take before a new copy is due.
    """

    seq: int
    text: str
    first_seq: int
    left_bytes: int


class CallArguments:
    """Records and reads the arguments of the calls of one run."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._results = agent.steps.results
        self._last: dict[str, _Recorded] = {}

    def with_begin(self, name: str, arguments: Mapping[str, JSON], last_seq: int) -> tuple[bytes, str] | None:
        """Return the payload of the event and the cause for a begin that appends both after a seq.

        Return None for large arguments, which `record` stores.
        """
        data = self._text_of(arguments)
        if len(data) > WHOLE_BYTES:
            return None
        return encode({"step": name, "arguments": decode(data)}), f"{_CAUSE}{last_seq + 1}"

    async def record(self, name: str, arguments: Mapping[str, JSON]) -> str:
        """Record the arguments for the next attempt at a step, and return the cause with which that must begin.

        Raises:
            Invalid: `TOO_LARGE`, they are larger than a result may be.
        """
        data = self._text_of(arguments)
        if len(data) > RESULT_BYTES:
            raise Invalid(
                f"the arguments of step {name!r} have {len(data)} bytes; the limit is {RESULT_BYTES}. "
                "Store the data with client.payloads.put, and pass the reference",
                reason=Reason.TOO_LARGE,
                metadata={"limit": str(RESULT_BYTES), "step": name},
            )
        if len(data) <= WHOLE_BYTES:
            return f"{_CAUSE}{await self._append(name, {'arguments': decode(data)})}"
        function, text = function_in(name), data.decode()
        last = self._last.get(function) or await self._find_last(function)
        recorded = await self._record_difference(name, text, last) if last is not None else None
        if recorded is None:
            if len(data) <= MUTATION_BYTES:  # as earlier versions do, whose programs may have no right to put payloads
                seq = await self._append(name, {"arguments": decode(data)})
            else:
                seq = await self._append(name, {"stored": decode(await self._results.store_text(data, None))})
            recorded = _Recorded(seq, text, seq, len(text))
        self._keep(function, recorded)
        return f"{_CAUSE}{recorded.seq}"

    async def read(self, name: str, begun_seq: int) -> Mapping[str, JSON] | None:
        """Return the arguments that were recorded for the attempt that began at a seq; None if there are none."""
        try:
            async with aclosing(self._agent.log(after_seq=begun_seq - 1, limit=1)) as log:
                cause = (await anext(log)).cause
        except Compacted:
            recorded = None
        else:
            if not cause.startswith(_CAUSE):
                return None
            recorded = await self._load(int(cause.removeprefix(_CAUSE).split()[0]))
        if recorded is None:
            warn(
                logger,
                "agent %s repeats step %s with its present arguments, because those that it began with can no longer "
                "be read from the log. If the service refuses them, let retention keep more of the log",
                self._agent.name,
                name,
                code=WarningCode.ARGUMENTS_DIFFER,
            )
            return None
        arguments, guard = cast("dict[str, JSON]", decode(recorded.text.encode())), self._results.guard
        # Of an argument that lost a secret for good, the new value is the better one.
        whole = {key: each for key, each in arguments.items() if not (guard and guard.has_lost(each))}
        return cast("dict[str, JSON]", await self._results.restored(encode(whole)))

    def _text_of(self, arguments: Mapping[str, JSON]) -> bytes:
        return with_visible_escapes(self._results.text(dict(arguments)))  # An event is decoded and encoded again.

    async def _record_difference(self, name: str, text: str, last: _Recorded) -> _Recorded | None:
        """Record arguments as a difference. Return None if a complete copy is due."""
        pieces = text_difference(last.text, text)
        written = encode(pieces)
        if len(written) > min(last.left_bytes, len(text) // 2, INLINE_BYTES):
            return None
        if self._results.guard is not None and self._results.guard.redaction.json(written) != written:
            return None  # a piece of it would be redacted, and then no longer fit
        event: dict[str, JSONLike] = {
            "difference": pieces,
            "base": last.seq,
            "first": last.first_seq,
            "digest": _digest(text),
        }
        if PAYLOAD in text:  # nodes keep a payload only while they find a reference, and find none inside a string
            event["names"] = [ref for ref in find_payloads(decode(text.encode())) if ref.id not in last.text]
        seq = await self._append(name, event)
        is_near = seq - last.first_seq <= CHAIN_ENTRIES  # only the answer says how long the log has become
        return _Recorded(seq, text, last.first_seq, last.left_bytes - len(written)) if is_near else None

    async def _append(self, name: str, event: Mapping[str, JSONLike]) -> int:
        seq = (await self._agent.record(CALL, {"step": name, **event})).seq
        self._agent.steps.kept_state.saw_entry(seq)
        return seq

    def _keep(self, function: str, recorded: _Recorded) -> None:
        self._last.pop(function, None)
        self._last[function] = recorded
        while len(self._last) > KEPT_FUNCTIONS or sum(len(each.text) for each in self._last.values()) > KEPT_CHARS:
            del self._last[next(iter(self._last))]

    async def _find_last(self, function: str) -> _Recorded | None:
        """Return the last call of a function near the end of the log. Many programs make one run for each message."""
        try:
            end_seq = (await self._agent.state_digest()).seq
        except NotFound:
            return None
        try:
            events = await self._events(max(1, end_seq - SEARCHED_ENTRIES + 1), end_seq)
        except Compacted:  # the log is shorter than that
            events = await self._events(1, end_seq)
        found = [seq for seq, event in events.items() if function_in(str(event.get("step"))) == function]
        if not found or end_seq - events[found[-1]].get("first", found[-1]) >= CHAIN_ENTRIES:
            return None
        return await self._load(found[-1])

    async def _load(self, seq: int) -> _Recorded | None:
        """Return the arguments in the event at a seq; None if a part of them is gone."""
        try:
            events = await self._events(seq, seq)
            first_seq = events[seq].get("first", seq)
            if first_seq < seq:
                events |= await self._events(first_seq, seq - 1)
            first = events[first_seq]
            data = await self._results.load(encode(first["stored"]), None) if "stored" in first else None
            chain, at = [], seq
            while at > first_seq:
                chain.append(events[at]["difference"])
                at = min(at - 1, events[at]["base"])
            text = (data or encode(first["arguments"])).decode()
        except Compacted, NotFound, KeyError:
            return None
        left_bytes = len(text) - sum(len(encode(pieces)) for pieces in chain)
        for pieces in reversed(chain):
            text = rebuild_text(text, pieces)
        return None if chain and _digest(text) != events[seq]["digest"] else _Recorded(seq, text, first_seq, left_bytes)

    async def _events(self, first_seq: int, last_seq: int) -> dict[int, dict[str, Any]]:
        """Return the events with arguments in a range of the log, by seq."""
        events: dict[int, dict[str, Any]] = {}
        async with aclosing(self._agent.log(after_seq=first_seq - 1, limit=max(1, last_seq - first_seq + 1))) as log:
            async for entry in log:
                if entry.kind == CALL and isinstance(event := entry.payload, dict):
                    events[entry.seq] = event
        return events


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:DIGEST_CHARS]


def text_difference(old: str, new: str) -> list[Piece]:
    """Describe `new` by the parts that it shares with `old`, and the new text between them. `rebuild_text` joins them.

    Example:
        >>> text_difference("a" * 100, "a" * 100 + "b")
        [[0, 100], 'b']
    """
    tail = _shared_before(old, len(old), new, len(new), min(len(old), len(new)))
    end = len(new) - tail if tail >= MATCH_CHARS else len(new)
    pieces: list[Piece] = []
    done = at = old_done = 0
    for _ in range(SEARCHES):
        if at + MATCH_CHARS > end:
            break
        sought = new[at : at + MATCH_CHARS]
        if (found := old.find(sought, old_done)) < 0 and (found := old.find(sought, 0, old_done + MATCH_CHARS)) < 0:
            at += MATCH_CHARS + (at - done) // 2  # growing strides, since a match is also extended backwards
            continue
        back = _shared_before(old, found, new, at, min(found, at - done))
        ahead = _shared_after(old, found, new, at, min(len(old) - found, end - at))
        pieces += [new[done : at - back], [found - back, found + ahead]]
        done = at = at + ahead
        old_done = found + ahead
    pieces.append(new[done:end])
    if end < len(new):
        pieces.append([len(old) - tail, len(old)])
    return [piece for piece in pieces if piece]


def rebuild_text(old: str, pieces: Sequence[Piece]) -> str:
    """Return the text for the pieces of `text_difference`."""
    return "".join(piece if isinstance(piece, str) else old[piece[0] : piece[1]] for piece in pieces)


def _shared_after(old: str, old_at: int, new: str, new_at: int, most: int) -> int:
    return _longest(lambda low, high: old[old_at + low : old_at + high] == new[new_at + low : new_at + high], most)


def _shared_before(old: str, old_at: int, new: str, new_at: int, most: int) -> int:
    return _longest(lambda low, high: old[old_at - high : old_at - low] == new[new_at - high : new_at - low], most)


def _longest(is_equal: Callable[[int, int], bool], most: int) -> int:
    """Return the length of a match, by comparing slices that double while they are equal, and halve otherwise."""
    length, stride = 0, MATCH_CHARS
    while stride and length < most:
        further = min(most, length + stride)
        length, stride = (further, stride * 2) if is_equal(length, further) else (length, (further - length) // 2)
    return length
