"""How the cost of a run's steps grows with a chat: the time of a step with `state`, and the disk of a keyed one."""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Callable
from typing import Any, Final

import orjson

import tallystick
from tallystick import JSON, Agent
from tests.benchmarks.bench import Bench
from tests.benchmarks.conversation import taken_bytes
from tests.benchmarks.figures import Reading
from tests.cluster.harness.cluster import Cluster

_SHORT, _LONG = 20, 2_000
_ROUNDS: Final = 15
_STEPS: Final = 10
_KEYED_CALLS: Final = 400
_SEGMENT_BYTES: Final = 1 << 20


def _text(number: int, words: int = 75) -> str:
    rng = random.Random(number)
    return " ".join("".join(rng.choices("abcdefghijklmnopqrstuvwxyz", k=5)) for _ in range(words))


def _flat(number: int) -> JSON:
    return {"role": "user", "content": _text(number)}


def _nested(number: int) -> JSON:
    return {"role": "user", "number": number, "content": [{"type": "text", "text": _text(number)}]}


@tallystick.step()
async def _say(message: JSON, state: dict[str, Any]) -> None:
    state["messages"].append(message)


@tallystick.step(name="bench-reply", once_per="turn")
async def _reply(turn: int, chat: list[JSON], *, effect_key: str) -> None:
    """An effect that costs nothing."""


async def of_state(bench: Bench) -> list[Reading]:
    """A step that adds a message to a long chat, over the same with a short one, in turns."""
    readings = []
    for key, message in (("state_step", _flat), ("state_step_nested", _nested)):
        chats = {size: [message(number) for number in range(size)] for size in (_SHORT, _LONG)}
        cpu_s: dict[int, list[float]] = {_SHORT: [], _LONG: []}
        wall_s: dict[int, list[float]] = {_SHORT: [], _LONG: []}
        for number in range(_ROUNDS):
            for size, chat in chats.items():
                agent = bench.client.agent(f"{key}-{size}-{number}")
                await agent.save({"messages": chat})
                cpu, wall = await agent.run(_timed(message))
                cpu_s[size].append(cpu)
                wall_s[size].append(wall)
                await agent.delete()
        for name, taken in ((f"{key}_ratio", wall_s), (f"{key}_cpu_ratio", cpu_s)):
            short, long = (statistics.median(taken[size]) * 1e3 for size in (_SHORT, _LONG))
            readings.append(Reading(name, long / short, note=f"{long:.1f} ms and {short:.1f} ms"))
    return readings


def _timed(message: Callable[[int], JSON]) -> Callable[[Agent], Any]:
    async def chat(_agent: Agent) -> tuple[float, float]:
        first, *messages = (message(-number) for number in range(1, _STEPS + 2))
        await _say(first)  # reads the state
        cpu_s, wall_s = time.process_time(), time.perf_counter()
        for each in messages:
            await _say(each)
        return (time.process_time() - cpu_s) / _STEPS, (time.perf_counter() - wall_s) / _STEPS

    return chat


async def of_arguments(bench: Bench) -> list[Reading]:
    """The data folder of a node after calls of a keyed step that each get the chat so far, and after twice as many."""
    taken = {calls: await _converse(bench, calls) for calls in (_KEYED_CALLS, 2 * _KEYED_CALLS)}
    (disk_bytes, own_bytes), (doubled_bytes, _) = taken.values()
    return [
        Reading("keyed_chat_mb", disk_bytes / 1e6, note=f"the chat has {own_bytes / 1e6:.1f} MB"),
        Reading("keyed_chat_ratio", doubled_bytes / disk_bytes),
    ]


async def _converse(bench: Bench, calls: int) -> tuple[int, int]:
    """The bytes on disk, and those of the chat."""
    messages: list[JSON] = [{"role": "user", "content": _text(number, 165)} for number in range(calls)]

    async def chat(_agent: Agent) -> None:
        for turn in range(1, calls + 1):
            await _reply(turn, messages[:turn])

    folder = bench.folder / f"keyed-{calls}"
    flags = ("--journal-segment-bytes", str(_SEGMENT_BYTES))
    async with Cluster(folder, node_ids=("a",), contexts=False, flags=flags) as cluster:
        await cluster.wait_for_leader()
        async with cluster.connect("bench") as client:
            await client.agent("talker").run(chat)
        await cluster.stop("a")
    return taken_bytes(folder / "a"), len(orjson.dumps(messages))
