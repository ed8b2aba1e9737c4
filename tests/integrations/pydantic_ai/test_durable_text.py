"""The text that remains in the output is the text that the turn has ended up with."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest
from pydantic_ai import Agent, ModelResponse, TextPart
from pydantic_ai.capabilities import Hooks
from pydantic_ai.exceptions import SkipModelRequest
from pydantic_ai.models.test import TestModel

import tallystick
from tallystick.integrations.pydantic_ai import TallystickConversationStore, TallystickDurability
from tests.integrations.loop_checks import PROGRAM, execute
from tests.integrations.pydantic_ai import test_durable
from tests.integrations.unchecked_replies import UncheckedReplies

pytestmark = pytest.mark.slow


async def scrub(text: str) -> str:
    return text.replace("secret", "**")


async def reject(_first, **_others):
    raise PermissionError("unsafe")


async def rewrite(_ctx, *, response, **_):
    return replace(response, parts=[TextPart("my secret")])


async def rewrite_call(ctx, *, request_context, handler):
    return await rewrite(ctx, response=await handler(request_context))


async def canned(*_args, **_others):
    raise SkipModelRequest(ModelResponse([TextPart("No.")]))


async def scrub_output(_ctx, *, output, **_):
    return await scrub(output)


async def scrub_result(_ctx, *, result):
    return replace(result, output=await scrub(result.output))


def shown(hooks, validator, *, streams=False, **options):
    model = TestModel(custom_output_text="a secret")
    bot = Agent(model, name="bot", capabilities=[Hooks(**hooks), TallystickDurability()])
    if validator:
        bot.output_validator(validator)

    async def body(agent):
        with suppress(PermissionError):
            if streams:
                async with bot.run_stream("hello") as result:
                    await result.get_output()
            else:
                await bot.run("hello")
        tallystick.emit("|")  # If a replay sent the text again, it would come after this.
        await agent.ask("Continue?")

    execute(body, [True], **options)
    assert not PROGRAM["warnings"]
    return "".join(PROGRAM["output"])


async def reject_text(text: str) -> str:
    return await reject(text)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    ("hooks", "validator", "text"),
    [
        ({}, scrub, "a **"),
        ({}, reject_text, ""),
        ({"after_model_request": rewrite}, None, "my secret"),
        ({"after_model_request": rewrite}, scrub, "my **"),
        ({"after_model_request": reject}, None, ""),
        ({"model_request": rewrite_call}, None, "my secret"),
        ({"before_model_request": canned}, None, "No."),
        ({"after_output_process": scrub_output}, None, "a **"),
        ({"after_run": scrub_result}, None, "a **"),
        ({"after_run": reject}, None, ""),
    ],
)
def test_the_output_has_what_hooks_and_validators_leave(hooks, validator, text):
    assert shown(hooks, validator) == text + "|"


@pytest.mark.parametrize(("validator", "text"), [(None, "a secret|"), (scrub, "a **|"), (reject_text, "|")])
def test_a_validator_also_counts_in_run_stream(validator, text):
    assert shown({}, validator, streams=True) == text


def test_a_reply_comes_back_if_a_retry_accepts_it():
    errors = [ValueError()]

    async def check(text: str) -> str:
        if errors:
            raise errors.pop()
        return text

    assert shown({}, check, retries=1) == "a secret|"


class TestValidator(UncheckedReplies):
    async def turn(self, agent, text, check_s):
        bot, store = test_durable.bot(), TallystickConversationStore(agent.client)

        @bot.output_validator
        async def check(output: str) -> str:
            return await asyncio.sleep(check_s, output)

        async with store.turn(agent.name) as conversation:
            return str((await bot.run(text, conversation=conversation)).all_messages())
