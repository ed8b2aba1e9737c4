"""A gateway closes a provider's stream in good order, but before its end."""

import asyncio

import tallystick
from tests.support.model_server import WORDS, model_server


def check_stream_is_repeated(folder, make_turn, short=("short", "short with usage")):
    """`make_turn(url)` returns a function of an agent and a prompt, which returns the model's reply."""

    async def main(url):
        turn = make_turn(url)

        @tallystick.workflow(strict=True)
        async def ask(agent, prompt):
            return await turn(agent, prompt)

        async with tallystick.connect(folder / "agents") as client:
            return [await client.agent(prompt.replace(" ", "-")).run(ask, prompt) for prompt in ("Hi", *short)]

    with model_server() as server:
        assert asyncio.run(main(server.url)) == ["".join(WORDS)] * (1 + len(short))
        assert {prompt: len(times) for prompt, times in server.times.items()} == {"Hi": 1} | dict.fromkeys(short, 2)
