"""The steps that outlive their run: those with `once_per`, and those of `agent.step`.

Their names don't say which run has made them. So the begin of each has a mark in its `input_digest`, which costs no
further entry or commit. A continued run finds its own among the agent's newest lasting steps. 0.3.0 stored no marks.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import AbstractContextManager, aclosing, contextmanager
from itertools import permutations
from typing import Final, NamedTuple

from tallystick._model.digests import digest_of
from tallystick.errors import Invalid
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import NAMED_STEP, ONCE, STEP, function_in, once_values, stored_label
from tallystick.runs.call_identity.origin import OWN_ERROR, Origin, arguments_text
from tallystick.runs.history import StoredCall
from tallystick.runs.log import AgentLog, EarlierStep, RunLog, StoredStep
from tallystick.runs.retries.failed_calls import handler_mark
from tallystick.runs.step_function import ONCE_CLASSES
from tallystick.runs.steps import INPUT_DIGEST
from tallystick.v1 import step_pb2

LASTING_STEPS: Final = 10_000
"""A continued run looks for its calls with `once_per` and of `agent.step` among this many of the agent's newest."""

_ANY_EPOCH: Final = range(2**64)
_ORDERED_NAMES: Final = 6
"""The order of a `once_per` is checked if it has at most so many names."""
_OUTER_STEPS: Final = 4
_LAYOUT: Final = struct.Struct("?" + "8s" * (3 + _OUTER_STEPS))
_TOO_DEEP: Final = digest_of(None)


class _Mark(NamedTuple):
    """The digests of the run's name and of the option `once_per`, and those parts of `Origin` that fit.

    `made_for` is `_TOO_DEEP` if the steps around the call don't fit. Earlier releases stored an item of `done()` there.
    """

    in_handler: bool
    run: str
    once_per: str
    made_for: str
    outer: list[str]

    @property
    def origin(self) -> Origin:
        in_handler = OWN_ERROR * self.in_handler
        return Origin(outer=",".join(self.outer), effect=STEP, in_handler=in_handler, arguments=arguments_text({}))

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


class OnceOrders:
    """Refuses a `once_per` whose names have changed places, since the name of a step has only their values."""

    def __init__(self, log: RunLog) -> None:
        self._log = log
        self._checked: set[tuple[str, tuple[str, ...]]] = set()

    async def check(self, label: str, once_per: tuple[str, ...]) -> None:
        """Compare the option with the mark of a stored step. Each execution reads that once."""
        if not 1 < len(once_per) <= _ORDERED_NAMES or (label, once_per) in self._checked:
            return
        if len(packed := await self._log.first_mark(f"{ONCE}{label}:")) == _LAYOUT.size:
            stored = _LAYOUT.unpack(packed)[2].hex()
            for order in permutations(once_per):
                if order != once_per and digest_of([*order]) == stored:
                    raise Invalid(
                        f"step {label} has happened with once_per={[*order]}. In another order, it would repeat or "
                        "skip effects. Bring that order back, and retry the run",
                        metadata={"step": label},
                    )
        self._checked.add((label, once_per))


def _mark_for(call: Call) -> _Mark:
    caller, scope, around = call.caller, call.caller.scope, INPUT_DIGEST.get()
    outer = [each.id for each in scope.chain[1:]]
    if mark := _Mark.of(around[1], scope.run.name):  # The effect of `agent.step` may have no scope of its own.
        outer = list(dict.fromkeys([*mark.outer, digest_of(around[0]), *outer]))
    made_for, once_per = _TOO_DEEP * (len(outer) > _OUTER_STEPS), digest_of(list(call.once_per or ()))
    in_handler = handler_mark(caller) == OWN_ERROR
    return _Mark(in_handler, digest_of(scope.run.name), once_per, made_for, outer[:_OUTER_STEPS])


def is_mark_of(packed: bytes, run: str) -> bool:
    """Return whether an `input_digest` is a mark of this run."""
    return _Mark.of(packed, run) is not None


async def origin_at(log: RunLog, seq: int) -> Origin:
    """Return the origin in an entry of the log. It is empty if retention has removed that entry."""
    return Origin.of((await log.causes([seq])).get(seq) if seq else None)


async def once_classes(log: RunLog, found: StoredStep) -> str:
    """Return the marks of the classes in the `once_per` of a stored step."""
    if found.arguments and ONCE_CLASSES in found.arguments:
        return str(found.arguments[ONCE_CLASSES])
    return (await origin_at(log, found.ended_seq or found.begun_seq)).classes


def marking(call: Call) -> AbstractContextManager[None]:
    """Give the attempts at a lasting step their mark within the block."""
    return unwatched(call.name, _mark_for(call).packed())


@contextmanager
def unwatched(name: str, mark: bytes = b"") -> Iterator[None]:
    """Let `watch_step` pass over a step within the block, since its caller sees to it that it isn't repeated."""
    around = INPUT_DIGEST.get()
    INPUT_DIGEST.set((name, mark))
    try:
        yield
    finally:
        INPUT_DIGEST.set(around)  # A token would be refused if the garbage collector closes the coroutine.


async def lasting_calls(
    log: AgentLog,
    run: str,
    *,
    since_unix_ms: int,
    epochs: range = _ANY_EPOCH,
    first_seq: float = 0,
    had_turn: bool = False,
) -> list[StoredCall]:
    """Return the lasting steps that a run has begun, and those without a mark that it may have begun.

    Args:
        since_unix_ms: the run is not older than this.
        epochs: those of the leases that its earlier executions may have held.
        first_seq: for a plain run, which stores no start, where its first other step began. Before that, the search
            ends with a page that has none of its marks or epochs.
        had_turn: no other workflow of the agent was executed since that time.
    """
    found: dict[str, StoredCall] = {}
    left = LASTING_STEPS
    async with aclosing(log.lasting_steps(since_unix_ms)) as pages:
        async for page in pages:
            calls = [call for step in page if (call := _call_of(step, run, epochs, had_turn))]
            for call in calls:
                found.setdefault(call.name, call)
            left -= len(page)
            is_older = page[-1].begun_seq < first_seq and page[-1].epoch not in epochs
            if left <= 0 or (is_older and all(each.may_be_foreign for each in calls)):
                break
    return list(reversed(found.values()))


def _call_of(step: step_pb2.StepInfo, run: str, epochs: range, had_turn: bool) -> StoredCall | None:
    name, is_completed = step.name, step.status == step_pb2.STEP_STATUS_COMPLETED
    is_once = name.startswith(ONCE)
    earlier = EarlierStep(name, is_completed, step.begun_seq, step.ended_seq, step.begun_unix_ms, step.attempt)
    label = stored_label(function_in(name)) if is_once else NAMED_STEP
    call = StoredCall(name, label, step.begun_seq, Origin(effect=STEP), earlier, is_lasting=True, is_unplaced=True)
    if mark := _Mark.of(step.input_digest, run):
        call.origin, call.is_unplaced = mark.origin, mark.made_for == _TOO_DEEP
        return call
    call.may_be_foreign = not had_turn
    may_be_own = once_values(name) if is_once else step.epoch in epochs
    return call if step.epoch and not step.input_digest and may_be_own else None
