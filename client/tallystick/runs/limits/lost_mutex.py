"""Notice that code continues with an outcome that it had got under an earlier permit of its mutex.

A workflow's block loses its permit when the run fails. Any other permit also ends with its attempt or lease, and while
its tool waits. Nothing stored says whether another run has held the mutex since, and has changed what this one read.

After a changed step, a parallel task can also take the stored block of another task, and with it the permit.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from tallystick._model.digests import digest_of
from tallystick.runs.call import Call
from tallystick.runs.changes.candidates import is_of_program
from tallystick.runs.identity import LIMIT, READS, SLEEP, WAITS

if TYPE_CHECKING:
    from tallystick.runs.limits.permits import Permit


async def check_outcome(call: Call, mutexes: Iterable[Permit]) -> None:
    """Take a call whose outcome the code is about to get.

    A workflow's own code acts only through calls, so its block is checked at the next one. A step can act at once.
    """
    for permit in mutexes:
        permit.is_late = False
        if call.name not in permit.outcomes and _may_be_read(call, permit):
            permit.outcomes[call.name] = call.label
            if not (permit.is_new and _was_stored(call)):
                continue
            if permit.outlasts_lease:
                permit.outdated = permit.outdated or call.label
            else:
                await _report(call, permit, call.label, may_hold=call.has_outcome)


async def check_new_call(call: Call, mutexes: Iterable[Permit]) -> None:
    """Check a call that may rest on the stored outcomes in a block."""
    for permit in mutexes:
        if permit.is_late:
            await _check_owner(call, permit)
        if permit.outdated:
            await _report(call, permit, permit.outdated, may_hold=True)
            permit.outdated = ""


async def check_after_wait(call: Call, permit: Permit) -> None:
    """Check a tool that takes back the permit which it had freed for a wait."""
    if permit.outcomes:
        await _report(call, permit, next(iter(permit.outcomes.values())), may_hold=False)


async def _check_owner(call: Call, permit: Permit) -> None:
    """Hold the run or warn if a delayed task begins a stored block with a new call, so that it may be another's."""
    replay, permit.is_late = call.caller.scope.run.replay, False
    if call.label in WAITS or replay.stored.get(call.name) or replay.before_cancel:
        return
    problem = (
        f"a changed or added step has delayed one of its parallel tasks, which now makes a new call of {call.label} "
        f"under limit {permit.limit.name!r}. That task may have taken the mutex from another that still needs it"
    )
    key, remedy = digest_of(["taken mutex", permit.name]), "Deploy the earlier code again until this run has ended"
    if not await replay.divergence.confirm(call, key, problem, remedy):
        replay.notes.warn(f"a run may have lost an update, because {problem}. Check what both have done")
    await replay.notes.write()


def _may_be_read(call: Call, permit: Permit) -> bool:
    if permit.outlasts_lease:
        return call.label not in (LIMIT, SLEEP)
    # The limit of a tool is often a quota, which its questions and its subagent's calls don't depend on.
    return call.label in READS or (call.label not in WAITS and is_of_program(call.caller.scope, call.label))


def _was_stored(call: Call) -> bool:
    """Return whether this run had made the call before. A step's later attempt finds that out only by making it."""
    if call.once_per is not None:
        return call.has_outcome and call.name in call.caller.scope.run.replay.stored.lasting
    return call.has_outcome or (call.step is not None and not call.attempts)


async def _report(call: Call, permit: Permit, outdated: str, *, may_hold: bool) -> None:
    """Hold a strict run that was retried, and give any other a warning."""
    replay = call.caller.scope.run.replay
    if replay.before_cancel or call.is_in_loser:
        return
    problem = (
        f"it continues under limit {permit.limit.name!r} with the outcome of {outdated}, although it has given up "
        "that mutex since. Another run or task may have held it meanwhile, so the outcome may be out of date"
    )
    key, remedy = digest_of(["lost mutex", permit.name, replay.retries]), "Cancel this run and start a new one"
    if not (may_hold and replay.retries and await replay.divergence.confirm(call, key, problem, remedy)):
        replay.notes.warn(
            f"a run may have missed the work of another: {problem}. Check what it has done. Code that reads and "
            "writes in one step, without inner steps or waits, is safe"
        )
    await replay.notes.write()
