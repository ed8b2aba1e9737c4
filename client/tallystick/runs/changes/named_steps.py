"""Notice a call of `agent.step` that has got another name, where it doesn't take the path of `Replay.call`.

A step on another agent is stored there, where no replay would look for it. So the run first stores the step's name as
an effect of its own. If a person keeps that effect for a renamed call, the call gets the stored name.
"""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from typing import NamedTuple

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, check_text
from tallystick._rpc.calls import REFUSE_WRITE
from tallystick.errors import NotFound
from tallystick.runs.call import Call
from tallystick.runs.equal_calls import Origin
from tallystick.runs.identity import ONCE, OTHERS_STEP, RUN, call_name
from tallystick.runs.lasting import origin_of
from tallystick.runs.run import on_loop
from tallystick.runs.scope import Scope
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
            call = await run.replay.check_named_step(scope.caller(), name)
            return NamedStep(call, call.name)
    return NamedStep(None, name)


async def _on_other_agent(scope: Scope, agent: tuple[str, str, str], steps: Steps, name: str) -> NamedStep:
    """Check that a step repeats none that the run has made on that agent, and store its name."""
    check_text(step=name)
    run, digest = scope.run, digest_of([*agent, name])
    call = Call(scope.caller(), OTHERS_STEP, digest, call_name(run.name, OTHERS_STEP, digest, 1))
    call.effect = digest_of([*agent])
    call.cause = origin_of(call, Origin.of(run.replay.cause)).cause
    name = str(await on_loop(run.loop, lambda: _stored_name(call, name)))
    if REFUSE_WRITE.get():  # `check_runs` must get past a completed step without trying to begin it.
        with suppress(NotFound):
            return NamedStep(call, name, (await steps.get(name)).result_json or None)
    return NamedStep(call, name)


async def _stored_name(call: Call, name: str) -> JSON:
    scope = call.caller.scope
    replay, divergence = scope.run.replay, scope.run.replay.divergence
    async with replay.control.calling(scope) if replay.control else nullcontext():
        divergence.ask_for(call)
        if replay.stored.get(call.name):
            await divergence.check_result_is_own(call)
        elif REFUSE_WRITE.get():
            return name
        else:
            await divergence.check(call)
        if replay.has_result(call.name) and (found := await replay.log.find(call.name)):
            return found.result
        await replay.log.store_begin(scope.inside)
        return await replay.keep(call, name)
