"""Notice that code continues with an outcome that it had got under an earlier permit of its mutex.

A workflow's block loses its permit when the run fails. Any other permit also ends with its attempt or lease, and while
its tool waits. Nothing stored says whether another run has held the mutex since, and has changed what this one read.

"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from tallystick._model.digests import digest_of
from tallystick._model.divergence import Divergence
from tallystick._warnings import WarningCode
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import LIMIT, READS, SLEEP, WAITS
from tallystick.runs.call_identity.labels import is_of_program

if TYPE_CHECKING:
    from tallystick.runs.limits.permits import Permit


async def check_outcome(call: Call, mutexes: Iterable[Permit]) -> None:
    """Take a call whose outcome the code is about to get.

    A workflow's own code acts only through calls, so its block is checked at the next one. A step can act at once.
    """
    for permit in mutexes:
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
        if permit.outdated:
            await _report(call, permit, permit.outdated, may_hold=True)
            permit.outdated = ""


async def check_after_wait(call: Call, permit: Permit) -> None:
    """Check a tool that takes back the permit which it had freed for a wait."""
    if permit.outcomes:
        await _report(call, permit, next(iter(permit.outcomes.values())), may_hold=False)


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
    """Hold a run that was retried, and give any other a warning."""
    replay = call.caller.scope.run.replay
    if call.is_in_loser or (replay.control and replay.control.replays_cancel("")):
        return
    problem = (
        f"it continues under limit {permit.limit.name!r} with the outcome of {outdated}, although it has given up "
        "that mutex since. Another run or task may have held it meanwhile, so the outcome may be out of date"
    )
    if may_hold and replay.retries:
        message = f"The retry may miss the work of another run: {problem}. Cancel this run and start a new one."
        key = digest_of(["lost mutex", permit.name, replay.retries])
        await replay.journal.confirm(call.caller.scope, key, Divergence("lost_mutex", message, call.label, outdated))
    else:
        replay.notes.warn(
            f"a run may have missed the work of another: {problem}. Check what it has done. Code that reads and "
            "writes in one step, without inner steps or waits, is safe",
            code=WarningCode.WRITE_MISSED,
        )
    await replay.notes.write()
