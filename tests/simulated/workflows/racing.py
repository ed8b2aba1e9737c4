"""A workflow that races whatever a test gives it, and steps for its contestants."""

from __future__ import annotations

import asyncio

import tallystick
from tallystick.runs.log import AgentLog
from tallystick.runs.serialization.arguments_and_results import to_json
from tests.simulated.workflows.harness import happened, note

PROGRAM = {}


@tallystick.workflow
async def racing(agent):
    PROGRAM["executions"] += 1
    result = to_json(await PROGRAM["function"](agent))
    await note(["result", result])
    await agent.sleep(10, key="replay")
    await charge("last")
    return result


@tallystick.step
async def answer_after(value, seconds):
    await asyncio.sleep(seconds)
    return value


@tallystick.step
async def charge(what, seconds=0, *, effect_key):
    if (what, effect_key) not in happened:
        happened.append((what, effect_key))
    await asyncio.sleep(seconds)
    return effect_key


def charged():
    return [each[0] for each in happened if isinstance(each, tuple)]


async def started(client, function):
    PROGRAM.update(function=function, executions=0)
    return await client.agent("a").start(racing)


def stop_at(monkeypatch, point):
    """Let an execution stand still before or after one of its writes."""
    step, passed = AgentLog.step, []

    async def pass_point():
        passed.append(None)
        if len(passed) > point and "killed" not in happened:
            happened.append("stopped")
            await asyncio.Event().wait()

    async def stopping(*args, **options):
        await pass_point()
        result = await step(*args, **options)
        await pass_point()
        return result

    monkeypatch.setattr(AgentLog, "step", stopping)
