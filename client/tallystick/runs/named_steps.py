"""The calls of `agent.step` that don't take the path of `Replay.call`, but follow the rule of the journal all the same.

A step on another agent is stored there, where no replay would look for it. So the run first stores the step's name as
an effect of its own. If a person keeps that effect for a renamed call, the call gets the stored name.
"""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from typing import NamedTuple

from tallystick._connection.calls import REFUSE_WRITE
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, check_text
from tallystick.errors import NotFound
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import NAMED_STEP, ONCE, OTHERS_STEP, RUN, call_name
from tallystick.runs.run import on_loop
from tallystick.runs.scope import Scope, outside_runs
from tallystick.runs.steps import INPUT_DIGEST, Steps


class NamedStep(NamedTuple):
    """A call of `agent.step`, with the name that it has to use, and its result as JSON text if that was read."""

    call: Call | None
    name: str
    result: bytes | None = None


async def watch_step(scope: Scope, agent: tuple[str, str, str], steps: Steps, name: str) -> NamedStep:
    """Show a run a call of `agent.step` that its code makes, unless that has come through `Replay.call`."""
    run = scope.run
    is_users = isinstance(name, str) and not name.startswith((RUN, ONCE)) and name != INPUT_DIGEST.get()[0]
    if is_users and not run.has_ended:
        if run.agent != agent:
            return await _on_other_agent(scope, agent, steps, name)
        if run.loop is asyncio.get_running_loop():
            call = Call(scope.caller(), NAMED_STEP, digest_of([NAMED_STEP, name]), name, once_per=())
            with outside_runs():
                await _take_turn(call)
            return NamedStep(call, call.name)
    return NamedStep(None, name)


async def _take_turn(call: Call) -> None:
    """Return when a step may go to the node, which finds its outcome."""
    scope = call.caller.scope
    replay = scope.run.replay
    replay.matching.take_kept(call)
    call.cause = replay.origin_of(call).cause
    scope.record_call(call.name)
    async with replay.control.calling(scope) if replay.control else nullcontext():
        with scope.in_call(call):
            cursor = replay.journal.cursor(scope)
            if cursor.required or cursor.spare or replay.has_result(call.name):
                call.found = await replay.log.find(call.name)
            # The step's own options decide about an attempt that has failed or was interrupted.
            if call.has_outcome or call.found is None or call.once_per is None:
                await replay.journal.turn(call)
    if scope.inside:
        replay.journal.add_inner(call)


async def _on_other_agent(scope: Scope, agent: tuple[str, str, str], steps: Steps, name: str) -> NamedStep:
    """Store the name of a step on another agent, or return the one that is stored."""
    check_text(step=name)
    run, digest = scope.run, digest_of([*agent, name])
    call = Call(scope.caller(), OTHERS_STEP, digest, call_name(run.name, OTHERS_STEP, digest, 1))
    call.effect = digest_of([*agent])
    name = str(await on_loop(run.loop, lambda: _stored_name(call, name)))
    if REFUSE_WRITE.get():  # `check_runs` must get past a completed step without trying to begin it.
        with suppress(NotFound):
            return NamedStep(call, name, (await steps.get(name)).result_json or None)
    return NamedStep(call, name)


async def _stored_name(call: Call, name: str) -> JSON:
    replay = call.caller.scope.run.replay
    await _take_turn(call)
    if call.has_outcome:
        return call.result
    if REFUSE_WRITE.get():
        return name
    async with replay.control.calling(call.caller.scope) if replay.control else nullcontext():
        await replay.log.store_begin(call.caller.scope.inside)
        await replay.keep(call, name)
    call.caller.scope.order.release(call)
    return name
