"""The steps that outlive their run: those with `once_per`, and those of `agent.step`.

Their names don't say which run has made them. So the begin of each has a mark in its `input_digest`, which costs no
further entry or commit. A continued run finds its own among the agent's newest lasting steps. 0.3.0 stored no marks.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from typing import TYPE_CHECKING, Final, NamedTuple

from tallystick._model.digests import digest_of
from tallystick.runs.equal_calls import Origin
from tallystick.runs.identity import NAMED_STEP, ONCE, RUN, STEP, function_in, once_values
from tallystick.runs.log import AgentLog, EarlierStep
from tallystick.runs.scope import Scope
from tallystick.runs.steps import INPUT_DIGEST
from tallystick.runs.stored_calls import StoredCall
from tallystick.v1 import step_pb2

if TYPE_CHECKING:
    from tallystick.runs.replay import Call

LASTING_STEPS: Final = 10_000
"""A continued run looks for its calls with `once_per` and of `agent.step` among this many of the agent's newest."""

_OUTER_STEPS: Final = 4
_LAYOUT: Final = struct.Struct("?" + "8s" * (3 + _OUTER_STEPS))
_UNKNOWN_ITEM: Final = digest_of(None)


class _Mark(NamedTuple):
    """The digests of the run's name and of the option `once_per`, and those parts of `Origin` that fit."""

    in_handler: bool
    run: str
    once_per: str
    made_for: str
    outer: list[str]

    def packed(self) -> bytes:
        outer = (self.outer + [""] * _OUTER_STEPS)[:_OUTER_STEPS]
        return _LAYOUT.pack(self.in_handler, *map(bytes.fromhex, [self.run, self.once_per, self.made_for, *outer]))

    @classmethod
    def of(cls, packed: bytes, run: str) -> _Mark | None:
        """Return a mark, if it is one of this run."""
        if len(packed) != _LAYOUT.size:
            return None
        in_handler, *digests = _LAYOUT.unpack(packed)
        own, once_per, made_for, *outer = (each.hex() if any(each) else "" for each in digests)
        return cls(in_handler, own, once_per, made_for, [*filter(None, outer)]) if own == digest_of(run) else None


@contextmanager
def marking(call: Call) -> Iterator[None]:
    """Give the attempts at a lasting step their mark within the block."""
    caller, scope, around = call.caller, call.caller.scope, INPUT_DIGEST.get()
    outer = [each.id for each in scope.chain[1:]]
    if mark := _Mark.of(around[1], scope.run.name):  # The effect of `agent.step` may have no scope of its own.
        outer = list(dict.fromkeys([*mark.outer, digest_of(around[0]), *outer]))
    made_for = "" if call.once_per else caller.made_for
    if len(outer) > _OUTER_STEPS or (not call.once_per and (caller.within or scope.after_done)):
        made_for = _UNKNOWN_ITEM  # The mark can't say when a replay may skip the call.
    once_per = digest_of(list(call.once_per or ()))
    mark = _Mark(caller.handling is not None, digest_of(scope.run.name), once_per, made_for, outer)
    INPUT_DIGEST.set((call.name, mark.packed()))
    try:
        yield
    finally:
        INPUT_DIGEST.set(around)  # A token would be refused if the garbage collector closes the coroutine.


def is_unrecorded(scope: Scope, agent: tuple[str, str, str], name: object) -> bool:
    """Return whether a call of `agent.step` belongs to a run, and has not come through `Replay.call`."""
    run = scope.run
    is_own = run.agent == agent and not run.has_ended and run.loop is asyncio.get_running_loop()
    return is_own and isinstance(name, str) and not name.startswith((RUN, ONCE)) and name != INPUT_DIGEST.get()[0]


async def lasting_calls(
    log: AgentLog, run: str, *, since_unix_ms: int, first_seq: float = 0, had_turn: bool = False
) -> list[StoredCall]:
    """Return the lasting steps that a run has begun, and those without a mark that it may have begun.

    Args:
        since_unix_ms: the run is not older than this.
        first_seq: for a plain run, which stores no start, where its first other step began. Before that, the search
            ends with a page that has none of its marks.
        had_turn: no other workflow of the agent was executed since that time.
    """
    found: dict[str, StoredCall] = {}
    left = LASTING_STEPS
    async with aclosing(log.lasting_steps(since_unix_ms)) as pages:
        async for page in pages:
            calls = [call for step in page if (call := _call_of(step, run, had_turn))]
            for call in calls:
                found.setdefault(call.name, call)
            left -= len(page)
            if left <= 0 or (page[-1].begun_seq < first_seq and all(each.may_be_foreign for each in calls)):
                break
    return list(reversed(found.values()))


def _call_of(step: step_pb2.StepInfo, run: str, had_turn: bool) -> StoredCall | None:
    name, is_completed = step.name, step.status == step_pb2.STEP_STATUS_COMPLETED
    is_once = name.startswith(ONCE)
    earlier = EarlierStep(name, is_completed, step.begun_seq, step.ended_seq, step.begun_unix_ms, step.attempt)
    call = StoredCall(name, digest_of(name), earlier, lasting=function_in(name) if is_once else NAMED_STEP)
    if mark := _Mark.of(step.input_digest, run):
        call.origin = Origin(mark.made_for, outer=",".join(mark.outer), effect=STEP, in_handler="1" * mark.in_handler)
        call.once_per = mark.once_per
        return call
    call.may_be_foreign = not had_turn
    return call if step.epoch and not step.input_digest and (once_values(name) if is_once else had_turn) else None
