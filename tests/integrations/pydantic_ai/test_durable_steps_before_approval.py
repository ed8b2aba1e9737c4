"""A tool calls steps and raises `ApprovalRequired`, so it runs again after the yes. A deploy may come in between."""

import pytest
from pydantic_ai import Agent, ApprovalRequired, ModelRetry, RunContext

import tallystick
from tallystick.integrations.pydantic_ai import TallystickDurability
from tests.integrations.durable_scenario import simulate
from tests.integrations.loop_checks import PROGRAM, execute
from tests.simulated.workflows.harness import has_status
from tests.simulated.workflows.held_runs import hold_of

pytestmark = pytest.mark.slow

PROMPT, EFFECTS = [""], []


@tallystick.step
async def propose(prompt):
    return len(prompt)


@tallystick.step(identified_by="part")
async def look_up(part):
    return len(part)


@tallystick.step
async def send(value, *, effect_key):
    EFFECTS.append(value)


@tallystick.step
async def log(value):
    EFFECTS.append(value)


async def pays(ctx: RunContext) -> None:
    amount = await propose(PROMPT[0])
    if not ctx.tool_call_approved:
        raise ApprovalRequired(metadata={"amount": amount})
    EFFECTS.append(amount)


async def reserves(ctx: RunContext) -> None:
    await send(await propose(PROMPT[0]))
    if not ctx.tool_call_approved:
        raise ApprovalRequired


async def looks_up_two_parts(ctx: RunContext) -> None:
    if not ctx.tool_call_approved:
        raise ApprovalRequired(metadata={"size": await look_up("summary")})
    EFFECTS.append(await look_up("body"))


async def sends_two_messages(ctx: RunContext) -> None:
    await send(ctx.tool_call_approved)
    if not ctx.tool_call_approved:
        raise ApprovalRequired


async def logs_two_lines(ctx: RunContext) -> None:
    await log(ctx.tool_call_approved)
    if not ctx.tool_call_approved:
        raise ApprovalRequired


async def insists() -> None:
    raise ApprovalRequired


TOOLS = {
    each.__name__: each for each in (pays, reserves, looks_up_two_parts, sends_two_messages, logs_two_lines, insists)
}


async def turn(_agent, tool):
    await Agent("test", name="bot", tools=[TOOLS[tool]], capabilities=[TallystickDurability()]).run("go")


def approve_after_deploy(tool, prompt, *, decision=None):
    """Return the run's warnings. With a decision, the run must be held before any further effect."""
    workflow, warnings = tallystick.workflow(turn), []

    async def scenario(_cluster, client):
        PROMPT[0], EFFECTS[:] = "old", []
        async with client.worker(workflow):
            await has_status(run := await client.agent("ann").start(workflow, tool.__name__), "waiting")
            PROMPT[0], effects = prompt, [*EFFECTS]
            [question] = [each async for each in client.questions()]
            await client.answer(question, value=True)

            if decision:
                assert (await hold_of(run)).divergence.code == "retried_call"
                assert effects == EFFECTS
                await run.resolve(decision)
            await run.result(timeout_s=60)
        warnings.extend((await run.info()).warnings)

    simulate(scenario)
    return warnings


@pytest.mark.parametrize("tool", [pays, reserves])
def test_the_tool_gets_the_results_of_its_steps_again(tool):
    assert (approve_after_deploy(tool, "old"), EFFECTS) == ([], [3])


@pytest.mark.parametrize("tool", [pays, reserves])
def test_a_changed_step_holds_the_run_and_keep_gives_it_the_approved_one(tool):
    assert (approve_after_deploy(tool, "longer", decision="keep"), EFFECTS) == ([], [3])


def test_repeat_lets_the_tool_use_the_new_result():
    assert (approve_after_deploy(pays, "longer", decision="repeat"), EFFECTS) == ([], [6])


def test_calls_with_other_values_of_identified_by_are_no_change():
    assert (approve_after_deploy(looks_up_two_parts, "old"), EFFECTS) == ([], [4])


@pytest.mark.parametrize("tool", [sends_two_messages, logs_two_lines])
def test_a_second_call_of_a_step_needs_identified_by_or_a_decision(tool):
    assert (approve_after_deploy(tool, "old", decision="repeat"), EFFECTS) == ([], [False, True])


def test_a_second_request_for_approval_fails_with_advice():
    workflow = tallystick.workflow(turn)

    async def scenario(_cluster, client):
        async with client.worker(workflow):
            await has_status(run := await client.agent("ann").start(workflow, "insists"), "waiting")
            [question] = [each async for each in client.questions()]
            await client.answer(question, value=True)
            with pytest.raises(Exception, match="'insists' has raised ApprovalRequired again"):
                await run.result(timeout_s=60)

    simulate(scenario)


def test_model_retry_in_an_approved_tool_leads_to_another_question():
    async def pay(ctx: RunContext) -> None:
        if not ctx.tool_call_approved:
            raise ApprovalRequired(metadata={"price": len(PROMPT[0])})
        if ctx.tool_call_metadata != {"price": len(PROMPT[0])}:
            raise ModelRetry("The price has changed.")
        EFFECTS.append(len(PROMPT[0]))

    async def body(_agent):
        await Agent("test", name="bot", tools=[pay], capabilities=[TallystickDurability()]).run("go")

    PROMPT[0], EFFECTS[:] = "old", []
    execute(body, [True, True], lambda: PROMPT.__setitem__(0, "longer"))
    assert (PROGRAM["question"]["metadata"], EFFECTS) == ({"price": 6}, [6])
