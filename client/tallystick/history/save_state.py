"""`agent.save`: append what the caller has changed since it read the state.

- The changes are merged with a known state, and the append is refused if the log has moved since. Then they are merged
  again, so a change of another writer either stays or is reported.
- The state saved last is kept in memory, so the next save reads nothing.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable

from msgspec import Struct

from tallystick import ops
from tallystick._model.json import JSON, check_text, decode, encode, pointer, split_pointer
from tallystick._model.log import Appended, Consistency, Operation
from tallystick.errors import Conflict, NotFound, Reason, Refused
from tallystick.history.agent_like import AgentLike
from tallystick.history.apply_merge import ATTEMPTS
from tallystick.history.diff import diff, digest, same
from tallystick.history.diff_operations import cost_bytes, mutations, operations
from tallystick.history.earlier_attempt import KeyedWrite
from tallystick.history.merge import MissingType, Side, merge, merge_apart


class _StateAtSeq(Struct, frozen=True):
    """The state at a seq. `text` is what the caller has saved, if that is all of this state."""

    seq: int
    state: JSON
    text: bytes | None = None


class Base(Struct, frozen=True):
    """The state that the caller has changed, as JSON text, or None if it has read none.

    Attributes:
        is_in_doubt: an earlier attempt may have stored the caller's changes.
        is_read: that state comes from a read, and the caller has not made it up.
        is_read_object: the caller saves the very object that the read has returned.
        earlier: other states that it may have copied instead, and for each whether it has saved that one.
    """

    text: bytes | None
    is_in_doubt: bool = False
    is_read: bool = False
    is_read_object: bool = False
    earlier: tuple[tuple[bytes, bool], ...] = ()


class StateSaver:
    """Saves the states of one agent.

    Args:
        keep: returns the state to save, given the stored and the wanted one. It keeps fields that the program does not
            know.
        redact: returns JSON text without secrets; None if the client does not redact.
    """

    def __init__(
        self, agent: AgentLike, keep: Callable[[JSON, JSON], JSON], redact: Callable[[bytes], bytes] | None = None
    ) -> None:
        self._agent = agent
        self._keep = keep
        self._redact = redact
        self._known: _StateAtSeq | None = None

    def forget(self) -> None:
        """Discard the state in memory, for example after the agent was deleted."""
        self._known = None

    async def save(
        self,
        text: bytes,
        *,
        base: Base | None,
        cause: str,
        expected_seq: int | None,
        key: str | None = None,
        timeout_s: float | None,
    ) -> Appended | None:
        """Save how a state in JSON text differs from `base`, or without `base` all of it. See `Agent.save`."""
        if not key:
            return await self._save(text, base, cause, expected_seq, None, timeout_s)
        check_text(idempotency_key=key)
        write = KeyedWrite.of(key, "save", hashlib.sha256(text).hexdigest())
        try:
            done = await self._save(text, base, cause, expected_seq, write, timeout_s)
        except Refused as error:
            # A repeat after another read is refused here, before the node could recognize its key.
            is_far = error.reason is Reason.MERGE_CONFLICT and bool(base and base.earlier)
            if (done := await write.find(self._agent, timeout_s, error, is_far=is_far)) is None:
                raise
        return done or await write.find(self._agent, timeout_s)

    async def _save(
        self,
        text: bytes,
        base: Base | None,
        cause: str,
        expected_seq: int | None,
        write: KeyedWrite | None,
        timeout_s: float | None,
    ) -> Appended | None:
        wanted = decode(text)
        known, self._known = self._known, None  # unknown after a failure
        if known is None or expected_seq not in (None, known.seq):
            known = await self._head(timeout_s)
        for _ in range(ATTEMPTS):
            if expected_seq not in (None, known.seq):
                raise Conflict(f"the log ends at {known.seq}", metadata={"head_seq": str(known.seq)})
            merged, clash = self._merged(base, wanted, known)
            goal, made = (known.state, []) if clash else self._change(known.state, merged, len(text))
            own = text if not clash and (merged is wanted or same(merged, wanted)) else None
            done = await self._append(made, known.seq, cause, write, timeout_s) if made else None
            if done is not None:
                self._known = _StateAtSeq(done.seq, goal, own)
                return done
            before, known = known, await self._now(known, timeout_s)
            if not made and known is before:
                self._known = _StateAtSeq(known.seq, known.state, own)
                if clash:
                    raise clash
                return None
        raise Conflict(f"other clients wrote to the log during each of {ATTEMPTS} attempts; retry, or use a lease")

    def _merged(self, base: Base | None, wanted: JSON, known: _StateAtSeq) -> tuple[JSON, Conflict | None]:
        """Return the stored state with the caller's changes, and the refusal if that would undo another's."""
        if base is None or (base.text is not None and base.text is known.text and not base.earlier):
            return self._keep(known.state, wanted), None
        if base.text is None:
            goal = self._keep(known.state, wanted)
            merged = merge({}, goal, known.state)
            return goal, _unread() if merged.conflicts or not same(merged.value, goal) else None
        before = decode(base.text)
        goal = self._keep(before, wanted)
        merged = (merge if base.is_in_doubt else merge_apart)(before, goal, known.state)
        if merged.conflicts:
            return merged.value, changed_meanwhile(merged.conflicts[0].path)
        if base.is_read_object:
            return merged.value, None
        path = _undone_path(base, before, goal)
        if path is None and (not base.is_read or same(before, goal)):  # Its unchanged values may be meant as a reset.
            path = _overruled_path(wanted, merged.value)
        return merged.value, None if path is None else _unclear(path)

    def _change(self, stored: JSON, goal: JSON, size_bytes: int) -> tuple[JSON, list[Operation]]:
        """Return the state that will be stored, and the operations for it."""
        if self._redact is None:
            return goal, _operations_between(stored, goal, size_bytes)
        goal = decode(self._redact(encode(goal)))  # it may have kept values of other writers
        made = _operations_between(stored, goal, size_bytes)
        keys = encode([split_pointer(each.path) for each in made])
        # A stored key that is a secret cannot be deleted by its path, which would be redacted.
        return goal, made if self._redact(keys) == keys else [ops.replace(goal)]

    async def _append(
        self, made: list[Operation], seq: int, cause: str, write: KeyedWrite | None, timeout_s: float | None
    ) -> Appended | None:
        """Append the operations; return None if the log has moved."""
        wanted = mutations(made, cause=cause)
        try:
            if write is None:
                return await self._agent.append_many(wanted, expected_seq=seq, timeout_s=timeout_s)
            return await self._agent.append_many(
                write.marked(wanted), expected_seq=seq, idempotency_key=write.key, timeout_s=timeout_s
            )
        except Conflict as error:
            if error.reason is not Reason.SEQ_CONFLICT:
                raise
            return None

    async def _now(self, known: _StateAtSeq, timeout_s: float | None) -> _StateAtSeq:
        """Return the current state, reading it only if its digest differs from the known one."""
        if known.seq:
            with contextlib.suppress(NotFound):  # deleted meanwhile: starts again from an empty state
                kept = await self._agent.state_digest(consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
                if kept.digest == digest(known.state):
                    return known if kept.seq == known.seq else _StateAtSeq(kept.seq, known.state, known.text)
        head = await self._head(timeout_s)
        # A state that was upcast never has the stored digest.
        return known if head.seq == known.seq and digest(head.state) == digest(known.state) else head

    async def _head(self, timeout_s: float | None) -> _StateAtSeq:
        head = await self._agent.rehydrate(tail=0, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
        return _StateAtSeq(head.seq, head.state)


def changed_meanwhile(path: str) -> Conflict:
    """Return the refusal of a write to a place that has changed since its writer read the state."""
    return Conflict(
        "another write has changed the same place of the state since it was read, so nothing was written",
        reason=Reason.MERGE_CONFLICT,
        metadata={"path": path[:200]},
        advice="Read the state again and repeat your change, or write with `ops.increment` or `ops.append`.",
    )


def _undone_path(base: Base, before: JSON, goal: JSON) -> str | None:
    """Return a place where a value would undo a write if it is a copy of an earlier state than `before`."""
    for text, is_saved in base.earlier:
        for each in merge_apart(before, goal, decode(text)).conflicts:
            # Reading after a save is how a loop goes on, so there only a return to the saved value counts.
            if _is_same(each.ours, each.theirs) or not (is_saved or _only_adds(each.base, each.ours)):
                return each.path
    return None


def _is_same(one: Side, other: Side) -> bool:
    return one is other if isinstance(one, MissingType) or isinstance(other, MissingType) else same(one, other)


def _only_adds(old: Side, new: Side) -> bool:
    if isinstance(old, dict) and isinstance(new, dict):
        return all(key in new and _only_adds(value, new[key]) for key, value in old.items())
    if isinstance(old, list) and isinstance(new, list):
        return same(old, new[: len(old)])
    return _is_same(old, new)


def _overruled_path(wanted: JSON, merged: JSON, path: str = "") -> str | None:
    """Return a place where the result lacks a wanted value. Keys that others have added don't count."""
    if not (isinstance(wanted, dict) and isinstance(merged, dict)):
        return None if same(wanted, merged) else path
    for key, value in wanted.items():
        here = path + pointer(key)
        if (found := _overruled_path(value, merged[key], here) if key in merged else here) is not None:
            return found
    return None


def _unclear(path: str) -> Conflict:
    return Conflict(
        "no read has returned the saved value, so it is unclear whether it is meant to undo another write to the same "
        "place. Nothing was written",
        reason=Reason.MERGE_CONFLICT,
        metadata={"path": path[:200]},
        advice="Read the state again, change that very object, and save it. To replace the state, pass `merge=False`.",
    )


def _unread() -> Conflict:
    return Conflict(
        "this save would replace a state that its `Agent` object hasn't read, so nothing was written",
        reason=Reason.MERGE_CONFLICT,
        metadata={"path": ""},
        advice="Read and save with the same object. To replace the whole state, pass `merge=False` to `save`.",
    )


def _operations_between(before: JSON, wanted: JSON, wanted_bytes: int) -> list[Operation]:
    """Return the operations from one state to another, or one replacement of the state if that is smaller."""
    made = operations(before, diff(before, wanted))
    if len(made) > 1 and cost_bytes(made) > wanted_bytes:
        return [ops.replace(wanted)]
    return made
