"""A `default_factory` fills a field of an output or of a tool's arguments."""

import json
from typing import Annotated
from uuid import UUID, uuid4

import pytest
from pydantic import Field, create_model
from pydantic_ai import Agent, PromptedOutput
from pydantic_ai.capabilities import Hooks
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.toolsets import DynamicToolset, FunctionToolset

import tallystick
from tallystick.integrations.pydantic_ai import TallystickDurability
from tests.integrations.loop_checks import PROGRAM, execute
from tests.integrations.made_defaults import Invoice, OutputDefaults, results_of

pytestmark = pytest.mark.slow


def sending(sent, *capabilities, tool_calls=None, **options):
    async def stream(messages, info):
        tools, text = [*info.function_tools, *info.output_tools], json.dumps(sent)
        yield {0: DeltaToolCall(tools[0].name, text)} if tools and len(messages) == 1 else text

    model, durability = FunctionModel(stream_function=stream), TallystickDurability(tool_calls=tool_calls)
    return Agent(model, name="bot", capabilities=[durability, *capabilities], **options)


class TestOutput(OutputDefaults):
    async def output(self, kind, sent):
        return (await sending(sent, output_type=kind).run("go")).output


@pytest.mark.parametrize("kind", [Invoice, PromptedOutput(Invoice)])
def test_a_streamed_output_keeps_its_defaults(kind):
    async def twice(_agent):
        outputs = []
        for _ in range(2):
            async with sending({"n": 1}, output_type=kind).run_stream("go") as result:
                outputs += [[each async for each in result.stream_output()][-1], await result.get_output()]
        return outputs

    first, replayed = results_of(twice)
    assert first == replayed
    assert len(set(first)) == 2


def test_hooks_and_validators_get_the_first_value_once_in_each_execution():
    seen = []

    async def note(_ctx, output, **_):
        seen.append(output)
        return output

    bot = sending({"n": 1}, Hooks(after_output_validate=note), output_type=Invoice)
    bot.output_validator(note)
    first, replayed = results_of(lambda _: bot.run("go"))
    assert seen == [first.output] * 4
    assert replayed.output.model_fields_set == {"n"}


def test_a_deploy_may_add_a_field():
    kinds = iter([Invoice, create_model("Invoice", __base__=Invoice, note=(str, ""))])
    first, replayed = results_of(lambda _: sending({"n": 1}, output_type=next(kinds)).run("go"))
    assert first.output.ref == replayed.output.ref
    assert not PROGRAM["warnings"]


def test_the_envelope_of_a_union_is_no_ignored_key():
    kinds = [Invoice, create_model("Refund", amount=int, note=(str, ""))]
    sent = {"result": {"kind": "Refund", "data": {"amount": 40}}}
    first, _ = results_of(lambda _: sending(sent, output_type=PromptedOutput(kinds)).run("go"))
    assert first.output.amount == 40
    assert not PROGRAM["warnings"]


def test_a_tool_that_runs_again_gets_the_same_arguments():
    seen = []

    async def pay(invoice: Invoice, ref: Annotated[UUID, Field(default_factory=uuid4)]) -> bool:
        seen.append((invoice, ref))
        return await tallystick.current_run().agent.ask(f"Pay {invoice} as {ref}?")

    async def body(_agent):
        await sending({"invoice": {"n": 1}}, tools=[pay]).run("go")

    execute(body, [True])
    assert seen == [seen[0]] * 2
    assert not PROGRAM["warnings"]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("wait", "given", "warns"),
    [("approval", {}, True), ("question", {}, True), ("", {}, False), ("approval", {"ref": str(UUID(int=1))}, False)],
)
def test_a_dynamic_tool_warns_of_an_unknown_default_after_a_wait(wait, given, warns):
    async def pay(invoice: Invoice) -> None:
        if wait == "question":
            await tallystick.current_run().agent.ask("Pay?")

    async def body(_agent):
        tools = DynamicToolset(lambda _: FunctionToolset([pay], requires_approval=wait == "approval"), id="tools")
        await sending({"n": 1, **given}, toolsets=[tools]).run("go")

    execute(body, [True] * bool(wait))
    assert ["default_factory" in each for each in PROGRAM["warnings"]] == [True] * warns
