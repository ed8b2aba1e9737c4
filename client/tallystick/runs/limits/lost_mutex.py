"""Notice that a block continues with what it had got under an earlier permit of its mutex.

A block loses its permit when its run fails. Inside a step or a plain run, it also loses it with the lease. Nothing
stored says whether another run has held the mutex since, and has changed what this one had read.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tallystick._model.digests import digest_of
from tallystick.runs.call import Call
from tallystick.runs.identity import LIMIT, SLEEP
from tallystick.runs.limits.limit_block import AROUND

if TYPE_CHECKING:
    from tallystick.runs.limits.permits import Permit


def record_stored_outcome(call: Call) -> None:
    """Record that the code gets an outcome which the run had stored before."""
    if call.label not in (LIMIT, SLEEP) and call.once_per is None:
        for block in _lost_around(call):
            block.outdated = block.outdated or call.label


async def check_new_call(call: Call) -> None:
    """Hold a strict run that was retried, or else warn, if a new call may rest on such an outcome."""
    replay = call.caller.scope.run.replay
    for block in () if replay.before_cancel or call.is_in_loser else _lost_around(call):
        if not block.outdated:
            continue
        problem = (
            f"it continues in a block of limit {block.limit.name!r} with the outcome of {block.outdated}, although it "
            "has given up that mutex since. Another run may have held it meanwhile, so the outcome may be out of date"
        )
        key = digest_of(["lost mutex", block.name, replay.retries])
        remedy = "Cancel this run and start a new one"
        if not (replay.retries and await replay.divergence.confirm(call, key, problem, remedy)):
            replay.notes.warn(
                f"a run may have missed another's work: {problem}. Check what it has done. A block that reads and "
                "writes in one step is safe"
            )
        block.outdated = ""
        await replay.notes.write()


def _lost_around(call: Call) -> Iterator[Permit]:
    permits = call.caller.scope.run.replay.permits
    return (each for each in AROUND.get() if each.may_have_lost_mutex and each.owner is permits and not each.is_over)
