"""A reply ends too early, because a gateway closes its stream, the provider fails, or it reaches the token limit."""

import asyncio

import pytest

import tallystick
from tests.support.model_server import WORDS, model_server


def check_stream_is_repeated(folder, make_turn, short=("short", "short with usage")):
    """`make_turn(url)` returns a function of an agent and a prompt, which returns the model's reply."""

    async def main(url):
        turn = make_turn(url)

        @tallystick.workflow
        async def ask(agent, prompt):
            return await turn(agent, prompt)

        async with tallystick.connect(folder / "agents") as client:
            return [await client.agent(prompt.replace(" ", "-")).run(ask, prompt) for prompt in ("Hi", *short)]

    with model_server() as server:
        assert asyncio.run(main(server.url)) == ["".join(WORDS)] * (1 + len(short))
        assert {prompt: len(times) for prompt, times in server.times.items()} == {"Hi": 1} | dict.fromkeys(short, 2)


def check_turn_is_saved(folder, make_turn, fault):
    """`make_turn(url, pay)` returns a turn with a history and the tool `pay`, whose model gets two attempts."""

    def pay() -> str:
        """Pay the invoice."""
        return "Paid."

    async def main(url):
        turn = make_turn(url, pay)

        @tallystick.workflow
        async def ask(agent, prompt):
            return await turn(agent, prompt)

        async with tallystick.connect(folder / "agents") as client, client.worker(ask):
            run = await client.agent("ann").start(ask, f"pay, then {fault}")
            with pytest.raises(Exception, match=r"stream|Stream|Overloaded"):
                await run.result(timeout_s=60)
            assert not (await run.info()).warnings
            assert await (await client.agent("ann").start(ask, "Hi")).result(timeout_s=60) == "".join(WORDS)

    with model_server() as server:
        asyncio.run(main(server.url))
        assert len(server.times[f"pay, then {fault}"]) == 3
        assert [each["output"] for each in server.requests[-1]["input"] if "output" in each] == ["Paid."]


def check_cut_call_is_not_made(folder, make_turn, problem):
    """`make_turn(url, mail)` returns a turn with the tool `mail`. Return the info of its run, which has a budget."""
    orders = []

    def mail(order: int) -> str:
        """Mail the receipt of an order."""
        orders.append(order)
        return "Sent."

    async def main(url):
        turn = make_turn(url, mail)

        @tallystick.workflow(strict=True, budget={"output_tokens": 100})
        async def ask(agent):
            return await turn(agent, "too long")

        async with tallystick.connect(folder / "agents") as client, client.worker(ask):
            run = await client.agent("ann").start(ask)
            with pytest.raises(Exception, match=problem):
                await run.result(timeout_s=60)
            return await run.info()

    with model_server() as server:
        info = asyncio.run(main(server.url))
        assert (orders, len(server.times["too long"])) == ([], 1)
    return info
