"""`agent.save`: set an agent's state by appending the differences.

- The differences are computed from a known state, and refused if the log has moved since. Then they are computed again,
  so the state is the wanted one when the append is committed, whatever was written meanwhile.
- The state saved last is kept in memory, so the next save reads nothing.
- A save that is repeated after a lost answer finds no differences, unless others have written since. An idempotency key
  keeps it from overwriting their changes then.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable
from dataclasses import dataclass

from tallystick import ops
from tallystick._model.json import JSON, check_text, decode, encode, split_pointer
from tallystick._model.log import Appended, Consistency, Operation
from tallystick.errors import Conflict, NotFound, Reason, Refused
from tallystick.history.agent_like import AgentLike
from tallystick.history.apply_merge import ATTEMPTS
from tallystick.history.diff import diff, digest
from tallystick.history.diff_operations import cost_bytes, mutations, operations
from tallystick.history.earlier_attempt import KeyedWrite
from tallystick.history.merge import merge


@dataclass(frozen=True, slots=True)
class _StateAtSeq:
    """The state at a seq."""

    seq: int
    state: JSON


class StateSaver:
    """Saves the states of one agent.

    Args:
        keep: returns the state to save, given the stored and the wanted one. It keeps fields that the program does not
            know.
        redact: returns JSON text without secrets; None if the client does not redact.

    Attributes:
        on_change: gets the states before and after each save that has changed something.
    """

    def __init__(
        self, agent: AgentLike, keep: Callable[[JSON, JSON], JSON], redact: Callable[[bytes], bytes] | None = None
    ) -> None:
        self._agent = agent
        self._keep = keep
        self._redact = redact
        self._known: _StateAtSeq | None = None
        self.on_change: Callable[[JSON, JSON], None] | None = None

    def forget(self) -> None:
        """Discard the state in memory, for example after the agent was deleted."""
        self._known = None

    async def save(
        self,
        text: bytes,
        *,
        merge_base: JSON = None,
        cause: str,
        expected_seq: int | None,
        key: str | None = None,
        timeout_s: float | None,
    ) -> Appended | None:
        """Save a state, given as JSON text, or only its differences from `merge_base`; see `Agent.save`."""
        if not key:
            return await self._save(text, merge_base, cause, expected_seq, None, timeout_s)
        check_text(idempotency_key=key)
        write = KeyedWrite.of(key, "save", hashlib.sha256(text).hexdigest())
        try:
            done = await self._save(text, merge_base, cause, expected_seq, write, timeout_s)
        except Refused as error:
            if (done := await write.find(self._agent, timeout_s, error)) is None:
                raise
        return done or await write.find(self._agent, timeout_s)

    async def _save(
        self,
        text: bytes,
        merge_base: JSON,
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
            if merge_base is None:
                goal = self._keep(known.state, wanted)
            else:
                goal = merge(merge_base, self._keep(merge_base, wanted), known.state, resolve="ours").value
            goal, made = self._change(known.state, goal, len(text))
            done = await self._append(made, known.seq, cause, write, timeout_s) if made else None
            if done is not None:
                self._known = _StateAtSeq(done.seq, goal)
                if self.on_change:
                    self.on_change(known.state, goal)
                return done
            before, known = known, await self._now(known, timeout_s)
            if not made and known is before:
                self._known = known
                return None
        raise Conflict(f"other clients wrote to the log during each of {ATTEMPTS} attempts; retry, or use a lease")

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
                    return known if kept.seq == known.seq else _StateAtSeq(kept.seq, known.state)
        head = await self._head(timeout_s)
        # A state that was upcast never has the stored digest.
        return known if head.seq == known.seq and digest(head.state) == digest(known.state) else head

    async def _head(self, timeout_s: float | None) -> _StateAtSeq:
        head = await self._agent.rehydrate(tail=0, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
        return _StateAtSeq(head.seq, head.state)


def _operations_between(before: JSON, wanted: JSON, wanted_bytes: int) -> list[Operation]:
    """Return the operations from one state to another, or one replacement of the state if that is smaller."""
    made = operations(before, diff(before, wanted))
    if len(made) > 1 and cost_bytes(made) > wanted_bytes:
        return [ops.replace(wanted)]
    return made
