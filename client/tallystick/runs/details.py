"""What goes with the end of a step for people to read: the request of a model call, and the usage of any call.

Details are a part of the entry that ends a step. So they cost no commit, and whatever protects or removes that step
covers them too. No replay reads them, and a call never fails because of them.

A request is stored as what it adds to the last one of the same function and agent. That base may belong to an earlier
run, since each turn of a conversation is usually a run. Retention may remove that run first, so a chain is kept short.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import threading
from collections import OrderedDict
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
import orjson

from tallystick._model.json import decode, dumps
from tallystick._model.log import MAIN, Consistency
from tallystick.errors import TallystickError
from tallystick.runs.errors.error_credentials import (
    KNOWN_KINDS,
    is_credential,
    text_without_credentials,
    without_provider_keys,
)
from tallystick.runs.log import AgentLog
from tallystick.runs.steps import StepRequests, name_before
from tallystick.v1 import step_pb2

if TYPE_CHECKING:
    from tallystick.runs.replay import Replay

REQUEST_BYTES: Final = 32 * 1024 * 1024
"""A model call's request is recorded only up to this size as JSON text."""

ADDED_BYTES: Final = 320 * 1024
"""What a recorded request may add to the one before it, after compression. Otherwise its long texts are cut."""

CUT_CHARS: Final = 10_000
"""A request that is too large keeps this much of each text."""

CHAIN_S: Final = 86400
"""A run records its first request in full unless the last full one of its agent is younger than this."""

CHAIN_REQUESTS: Final = 1000
"""It also does so if this many requests have followed that one."""

BASES_BYTES: Final = 64 * 1024 * 1024
"""The last requests of all agents that a client keeps in memory, to record what the next ones add."""

WAITING_BYTES: Final = 128 * 1024
"""Once the recorded calls of a graph have this much, they no longer wait for the run's next step to be stored."""

TOO_LARGE: Final = "it was too large"
_NOT_JSON: Final = "it could not be converted to JSON"
_CONTEXT_BYTES: Final = 64 * 1024
"""The compression sees this much of the text that two requests have in common, and all of the base behind it."""
_LONG_BYTES: Final = 256 * 1024
_LEAST_PREFIX_BYTES: Final = 8
_BASE_OVERHEAD_BYTES: Final = 1024
_TOOL_LISTS: Final = frozenset({"tools", "mcp_servers"})
_SETTINGS_DEPTH: Final = 6
_MESSAGES_DEPTH: Final = 3
"""A list of messages is an argument, or is among the `**kwargs`."""
_USAGE_NAMES: Final = 32
_CHECKED_BASES: Final = 8
"""An execution builds on the earlier requests of the functions that were called last, since each costs two reads."""

logger = logging.getLogger(__name__)


class Delta(msgspec.Struct, omit_defaults=True):
    """A stored request: the first `kept_bytes` of its base, followed by what `packed` unpacks to.

    Attributes:
        base, base_step: the id of the base, and the step that has it.
        problem: why it is missing, or incomplete.
    """

    id: str = ""
    packed: bytes = b""
    base: str = ""
    base_step: str = ""
    kept_bytes: int = 0
    problem: str = ""


class GraphCall(msgspec.Struct, omit_defaults=True):
    """A graph's call of a model or a tool. It is no step, so it is stored with the next step of its run that completes.

    Attributes:
        name, outer: as a step would have them, in its name and in `Origin.outer`.
        result: packed JSON text.
    """

    name: str
    label: str
    outer: str
    begun_unix_ms: int
    ended_unix_ms: int = 0
    request: Delta | None = None
    usage: dict[str, float] = {}
    result: bytes = b""
    error: str = ""


class Details(msgspec.Struct, omit_defaults=True):
    """`StepInfo.details`, as MessagePack."""

    request: Delta | None = None
    usage: dict[str, float] = {}
    graph_calls: list[GraphCall] = []


def details_in(stored: bytes) -> Details:
    """Return the details of a step. Any client can write that field, so it may have anything."""
    try:
        return msgspec.msgpack.decode(stored, type=Details) if stored else Details()
    except msgspec.DecodeError:
        return Details()


def pack(text: bytes, base: bytes = b"") -> tuple[int, bytes]:
    """Return how many first bytes a text has in common with a base, and the rest of it in compressed form."""
    from compression import zstd

    kept, most, view = 0, min(len(text), len(base)), memoryview(base)
    while kept < most:
        middle = (kept + most + 1) // 2
        kept, most = (middle, most) if text.startswith(view[kept:middle], kept) else (kept, middle - 1)
    is_long = len(base) - kept > _LONG_BYTES
    options: dict[int, int] = {zstd.CompressionParameter.enable_long_distance_matching: 1} if is_long else {}
    return kept, zstd.compress(text[kept:], options=options, zstd_dict=_prefix(base, kept))


def unpack(packed: bytes, base: bytes = b"", kept_bytes: int = 0) -> bytes:
    """Do the opposite. Raises `ValueError` if the data is damaged, or would be larger than any request."""
    from compression import zstd

    unpacker = zstd.ZstdDecompressor(zstd_dict=_prefix(base, kept_bytes))
    with suppress(zstd.ZstdError):
        text = base[:kept_bytes] + unpacker.decompress(packed, REQUEST_BYTES + 1)
        if unpacker.eof and len(text) <= REQUEST_BYTES:
            return text
    raise ValueError("the data is damaged")


def _prefix(base: bytes, kept_bytes: int) -> Any:
    from compression import zstd

    prefix = base[max(0, kept_bytes - _CONTEXT_BYTES) :]
    return zstd.ZstdDict(prefix, is_raw=True).as_prefix if len(prefix) >= _LEAST_PREFIX_BYTES else None


def without_access(value: Any, depth: int = 0) -> Any:
    """Return a request without the headers and credentials among its settings and tools. Messages stay as they are."""
    if not isinstance(value, dict) or depth > _SETTINGS_DEPTH:
        return value
    kept: dict[str, object] = {}
    for key, item in value.items():
        if key in _TOOL_LISTS and isinstance(item, list | tuple):
            kept[key] = [without_access(each, depth + 1) for each in item]
        elif key.endswith("url") and isinstance(item, str):
            kept[key] = text_without_credentials(item)
        elif not is_credential(key):
            kept[key] = item if key == "properties" else without_access(item, depth + 1)  # Those are of a schema.
    return kept


def _cut(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _cut(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_cut(item) for item in value]
    if isinstance(value, str | bytes) and len(value) > CUT_CHARS:
        return f"{value[:CUT_CHARS] if isinstance(value, str) else ''}… (cut from a length of {len(value)})"
    return value


class _Place(NamedTuple):
    """Where a request is stored. A step of the same name may come again after its agent was deleted."""

    step: str
    seq: int
    unix_ms: int

    @classmethod
    def of(cls, step: step_pb2.StepInfo) -> _Place:
        return cls(step.name, step.ended_seq, step.ended_unix_ms)


@dataclass(slots=True, eq=False)
class _Request:
    """A request that may become a base. It refers to its own `base` only until it is stored at `place`.

    Attributes:
        count, first: how many requests precede it in its chain, and where the first of them is.
        step: the one with which it was sent.
        clean: the hashes of its parts in which redaction has found nothing.
    """

    label: str
    delta: Delta
    text: bytes = b""
    base: _Request | None = None
    count: int = 0
    step: str = ""
    clean: Container[int] = ()
    place: _Place | None = None
    first: _Place | None = None


class Bases:
    """The last stored request of each function, by agent. The agent that was used longest ago is forgotten first."""

    def __init__(self) -> None:
        self._by_agent: OrderedDict[object, dict[str, _Request]] = OrderedDict()
        self._size_bytes = 0

    def of(self, agent: object) -> dict[str, _Request]:
        return dict(self._by_agent.get(agent, ()))

    def add(self, agent: object, request: _Request) -> None:
        own = self._by_agent.setdefault(agent, {})
        self._by_agent.move_to_end(agent)
        self._size_bytes += _size_bytes(request) - _size_bytes(own.pop(request.label, None))
        own[request.label] = request
        while self._size_bytes > BASES_BYTES:
            self._size_bytes -= sum(map(_size_bytes, self._by_agent.popitem(last=False)[1].values()))


def _size_bytes(request: _Request | None) -> int:
    return len(request.text) + len(request.delta.packed) + _BASE_OVERHEAD_BYTES if request else 0


class Recorder:
    """Collects the details of one execution's calls, and adds them to the ends of its steps. Any thread may record."""

    def __init__(self, replay: Replay, writer: StepRequests) -> None:
        self._run, self._writer, self._calls = replay.run_name, writer, writer.calls
        self.unix_ms: Final = writer.calls.runtime.unix_ms
        self._agent = writer.ref.agent, writer.ref.branch or MAIN
        self._bases: dict[str, _Request] | None = None
        self._requests: dict[str, _Request] = {}
        self._usage: dict[str, dict[str, float]] = {}
        self._graph_calls: list[tuple[GraphCall, _Request | None]] = []
        self._sent: dict[str, list[tuple[GraphCall, _Request | None]]] = {}
        self._lock = threading.RLock()

    @property
    def has_requests(self) -> bool:
        """Whether requests are stored. That ends when the program first unseals personal data."""
        return self._calls.records_requests

    async def find_bases(self) -> None:
        """Before the first request, read which of the bases in memory are still in the store."""
        if self._bases is not None or not self.has_requests:
            return
        oldest_ms, calls = self.unix_ms() - CHAIN_S * 1000, self._calls
        known = calls.request_bases.of(self._agent) if calls.request_bases else {}
        young = [each for each in known.values() if each.first and each.first.unix_ms > oldest_ms]
        young = [each for each in young if each.count < CHAIN_REQUESTS][-_CHECKED_BASES:]
        places = {place: None for each in young for place in (each.first, each.place) if place}
        stored = set(await asyncio.gather(*(self._place_of(each.step) for each in places)))
        usable = (each for each in young if {each.first, each.place} <= stored)
        self._bases = {each.label: each for each in usable} | (self._bases or {})

    async def _place_of(self, name: str) -> _Place | None:
        """Read a step without its result."""
        calls, session = self._calls, Consistency.SESSION
        request = step_pb2.ListStepsRequest(
            agent=self._writer.ref, options=calls.session.read_options(session), after=name_before(name), limit=1
        )
        with suppress(TallystickError):
            page = await calls.read(lambda node: node.steps.ListSteps, request, consistency=session, timeout_s=None)
            return next(map(_Place.of, page.steps), None)
        return None

    def add_request(self, name: str, label: str, request: Callable[[], Mapping[str, object]]) -> None:
        """Record the request of an attempt that begins."""
        if not self.has_requests:
            return
        try:
            self._requests[name] = self._request_of(label, dumps(without_access(request())))
        except Exception:  # noqa: BLE001 - the serializer of a framework's object may raise anything
            logger.debug("the request of %s isn't recorded", label)
            self._requests[name] = _Request(label, Delta(problem=_NOT_JSON))

    def text(self, value: object) -> bytes:
        """Return JSON text without the client's secrets and without those of known kinds, whatever `redact` says."""
        return without_provider_keys(self._redacted(dumps(value)))

    def _redacted(self, text: bytes) -> bytes:
        guard = self._calls.guard
        return KNOWN_KINDS.json(guard.redaction.json(text, keep_types=True) if guard else text, keep_types=True)

    def _request_of(self, label: str, text: bytes) -> _Request:
        """Redaction is slow if a text may have a secret, so it then looks only at the messages that are new."""
        base, guard, clean = (self._bases or {}).get(label), self._calls.guard, set[int]()
        learned, known = guard.redaction.learned if guard else 0, base.clean if base else ()

        def redacted(value: Any, depth: int) -> object:
            if isinstance(value, list) and depth:
                return [redacted(each, 0) for each in value]
            if isinstance(value, dict) and depth:
                return {orjson.loads(self.text(key)): redacted(each, depth - 1) for key, each in value.items()}
            part = orjson.dumps(value)
            mark = hash((part, learned))
            if (result := part if mark in known else self._redacted(part)) is part:
                clean.add(mark)
            return orjson.Fragment(result)

        if KNOWN_KINDS.may_change(text) or (guard and guard.redaction.may_change(text)):
            text = dumps(redacted(orjson.loads(text), _MESSAGES_DEPTH))
        request = self._packed(label, without_provider_keys(text), base)
        request.clean = clean
        return request

    def _packed(self, label: str, text: bytes, base: _Request | None) -> _Request:
        # Once a conversation has something that is too large, each further turn has it too.
        for is_cut in (True,) if base and base.delta.problem else (False, True):
            whole, text = text, dumps(_cut(decode(text))) if is_cut else text
            if len(text) > REQUEST_BYTES:
                continue
            kept, packed = pack(text, base.text if base else b"")
            if len(packed) <= ADDED_BYTES:
                delta = Delta(packed=packed, kept_bytes=kept, problem=TOO_LARGE * (text != whole))
                delta.base = base.delta.id if base else ""
                delta.id = hashlib.sha256(b"%s %d %s" % (delta.base.encode(), kept, packed)).hexdigest()[:16]
                return _Request(label, delta, text, base, base.count + 1 if base else 0)
        return _Request(label, Delta(problem=TOO_LARGE))

    def add_usage(self, name: str, figures: Mapping[str, float]) -> None:
        """Record what a running attempt reports."""
        with self._lock:
            sums = self._usage.setdefault(name, {})
            for figure, amount in figures.items():
                if figure in sums or len(sums) < _USAGE_NAMES:
                    sums[figure] = sums.get(figure, 0) + amount

    def add_graph_call(self, call: GraphCall) -> bool:
        """Record a graph's call that has ended. Return whether it is time to complete a step for such calls."""
        with self._lock:
            request, call.usage = self._requests.pop(call.name, None), self._usage.pop(call.name, {})
            call.request = request.delta if request else None
            self._graph_calls.append((call, request))
            if request and request.text and self._bases is not None:
                self._bases[request.label] = request
            return sum(_stored_bytes(each) for each, _ in self._graph_calls) > WAITING_BYTES

    def add_to(self, end: step_pb2.EndStepRequest | step_pb2.CompleteStepRequest) -> None:
        """Add the details to the end of a step."""
        with self._lock:
            request = self._requests.get(end.name)
            details = Details(request.delta if request else None, self._usage.pop(end.name, {}))
            if self._graph_calls and end.result and not request and end.name.startswith(self._run):
                sent, left_bytes = self._sent.setdefault(end.name, []), ADDED_BYTES
                while self._graph_calls and (
                    (left_bytes := left_bytes - _stored_bytes(self._graph_calls[0][0])) >= 0 or not sent
                ):
                    sent.append(self._graph_calls.pop(0))
                details.graph_calls = [each for each, _ in sent]
            for each in filter(None, [request, *(each for _, each in self._sent.get(end.name, ()))]):
                each.step, each.delta.base_step = end.name, each.base.step if each.base else ""
        if details.request or details.usage or details.graph_calls:
            with suppress(OverflowError):  # A figure may be beyond 64 bits.
                end.details = msgspec.msgpack.encode(details)

    def was_stored(self, answer: step_pb2.EndStepResponse) -> None:
        """Take the answer to such an end. Only a completed step stays as it is, so only its requests become bases."""
        step, calls = answer.step, self._calls
        with self._lock:
            requests = [self._requests.pop(step.name, None), *(each for _, each in self._sent.pop(step.name, ()))]
            for each in filter(None, requests):
                base, each.base = each.base, None
                is_kept = answer.has_details and step.status == step_pb2.STEP_STATUS_COMPLETED
                if self._bases is None or not each.text:
                    continue
                known = self._bases.get(each.label)
                if is_kept and (base is None or base.place):
                    each.place = _Place.of(step)
                    each.first = base.first if base else each.place
                    self._bases[each.label] = known if known and not known.place else each
                    calls.request_bases = calls.request_bases or Bases()
                    calls.request_bases.add(self._agent, each)
                elif known and not known.place:
                    del self._bases[each.label]


def _stored_bytes(call: GraphCall) -> int:
    return len(msgspec.msgpack.encode(call.request)) + len(call.result) + len(call.error) + _BASE_OVERHEAD_BYTES // 4


_CREATING: Final = threading.Lock()


def recorder_of(replay: Replay) -> Recorder | None:
    """Return the recorder of an execution, or None if that doesn't write to a store. Any thread may call this."""
    if isinstance(replay.log, AgentLog):
        with _CREATING:
            replay.recorder = replay.log.writer.recorder = replay.recorder or Recorder(replay, replay.log.writer)
    return replay.recorder
