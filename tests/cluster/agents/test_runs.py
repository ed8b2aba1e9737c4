"""An agent that answers tickets: killed at any time, refused in another order, and each customer gets one answer."""

from __future__ import annotations

import asyncio
import random
import sys
import threading
from collections import defaultdict
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest
import pytest_asyncio

import tallystick
from tallystick.sync import SyncAgent
from tests.cluster.harness.cluster import Cluster

pytestmark = pytest.mark.asyncio(loop_scope="module")

WAIT_S: Final = 60.0
TICKETS: Final = 20
KILLS: Final = 8

SUPPORT: Final = """
import os, random, signal, sys
from pathlib import Path
import tallystick, tallystick.sync

endpoints, namespace, world, order, *last_line = sys.argv[1:]
TICKETS = [{"id": number, "text": f"question {number}"} for number in range(1, 21)]
NEED_APPROVAL = {3, 9, 17}

def note(*words):
    with Path(world).open("a") as file:
        file.write("\\t".join(map(str, words)) + "\\n")
    if last_line and len(Path(world).read_text().splitlines()) >= int(*last_line):
        os.kill(os.getpid(), signal.SIGKILL)  # at the worst time: the effect has happened, and is not recorded

def ask_model(text):
    note("draft", text)
    if random.random() < 0.1:
        raise ConnectionError("the model is busy")
    return f"answer to {text}, number {random.getrandbits(32)}"

def send_answer(ticket, answer, key):
    note("send", ticket, key, answer)

@tallystick.step(attempts=10)
def draft(text):
    return ask_model(text)

@tallystick.step(name="answer", once_per="ticket")
def send(ticket, answer, *, effect_key):
    return send_answer(ticket, answer, key=effect_key)

def support(agent, tickets):
    for ticket in reversed(tickets) if order == "reversed" else tickets:
        if send.done(ticket["id"]):
            continue
        answer = draft(ticket["text"])
        if ticket["id"] not in NEED_APPROVAL or agent.ask(f"Send to ticket {ticket['id']}? {answer}"):
            send(ticket["id"], answer)

with tallystick.sync.connect(endpoints, namespace=namespace) as client:
    client.agent("support").run(support, TICKETS)
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path_factory.mktemp("runs"), contexts=False) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(shared: Cluster) -> Cluster:
    return await shared.begin()


class Program:
    """Runs a program again and again, with a file that has what it did."""

    def __init__(self, client: tallystick.Client, world: Path, text: str) -> None:
        endpoints = ",".join(client.endpoints)
        self._command = [sys.executable, "-c", text, endpoints, client.namespace, str(world)]
        self._world = world
        world.touch()

    def lines(self) -> list[list[str]]:
        """What it did."""
        return [line.split("\t") for line in self._world.read_text().splitlines()]

    async def start(self, *args: str) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(*self._command, *args, stderr=asyncio.subprocess.PIPE)

    async def finish(self, *args: str, code: int = 0) -> str:
        """Runs it to its end; what it said on stderr."""
        process = await self.start(*args)
        try:
            async with asyncio.timeout(WAIT_S):
                _, errors = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
                await process.communicate()
        assert process.returncode == code, errors.decode()
        return errors.decode()

    async def kill_after(self, lines: int, order: str) -> None:
        """Runs it until it has done this much more."""
        await self.finish(order, str(len(self.lines()) + lines), code=-9)


@pytest.mark.long
async def test_each_ticket_is_answered_once_through_many_kills_and_a_reversed_version(
    cluster: Cluster, tmp_path: Path
) -> None:
    await answer_through_kills(cluster.connect(), tmp_path, KILLS, has_folder=False)


@pytest.mark.long
async def test_the_same_in_a_folder_through_twenty_kills(tmp_path: Path) -> None:
    await answer_through_kills(tallystick.connect(tmp_path / "agents", timeout_s=WAIT_S), tmp_path, 20, has_folder=True)


async def answer_through_kills(person: tallystick.Client, tmp_path: Path, kills: int, *, has_folder: bool) -> None:
    chance = random.Random(7)
    program = Program(person, tmp_path / "world", SUPPORT)
    async with person:

        async def approve() -> None:
            async for question in person.questions(follow=True):
                assert isinstance(question.value, str)
                approved.append(question.value.partition("? ")[2])
                await person.answer(question.id, value=True)

        approved: list[str] = []
        approving = asyncio.create_task(approve())
        for _ in range(kills):
            await program.kill_after(chance.randint(1, 3), "forward")
            if not has_folder:
                lease = await person.agent("support").describe_lease()
                await person.agent("support").release_lease(lease.epoch)  # else the next one waits until it expires
        before = program.lines()
        assert "Conflict" in await program.finish("reversed", code=1)
        assert program.lines() == before
        await program.finish("forward")
        approving.cancel()
        await asyncio.wait((approving,))
        assert approving.cancelled()

    sent = defaultdict(set)
    for kind, *words in program.lines():
        if kind == "send":
            ticket, key, answer = words
            sent[int(ticket)].add((key, answer))
    assert sorted(sent) == list(range(1, TICKETS + 1))
    assert all(len(each) == 1 for each in sent.values()), "a ticket got two answers"
    answers = {ticket: answer for ticket, ((_, answer),) in sent.items()}
    assert all(answer.startswith(f"answer to question {ticket},") for ticket, answer in answers.items())
    assert {answers[ticket] for ticket in (3, 9, 17)} <= set(approved)

    done = len(program.lines())
    await program.finish("reversed")  # a new run: all of it is done
    assert len(program.lines()) == done


async def test_the_blocking_client_runs_steps_in_threads_and_asks(cluster: Cluster) -> None:
    endpoints = [cluster.endpoint(node_id) for node_id in cluster.node_ids]
    happened: list[int] = []

    @tallystick.step
    def square(number: int) -> int:
        happened.append(number)
        return number * number

    @tallystick.step()
    def add(number: int, state: dict[str, int]) -> int:
        state["total"] = state.get("total", 0) + number
        return state["total"]

    def work(agent: SyncAgent) -> list[int]:
        with ThreadPoolExecutor(4, initializer=agent.use_run) as pool:
            squares = list(pool.map(square, range(8)))
            totals = sorted(pool.map(add, range(8)))
        assert totals[-1] == 28
        if not agent.ask("Go on?", timeout_s=wait_s):
            raise AssertionError
        return squares

    def program() -> list[int]:
        with tallystick.sync.connect(endpoints, namespace=cluster.namespace) as client:
            return client.agent("a").run(work)

    wait_s: float | None = 0
    async with cluster.connect() as person:
        with pytest.raises(TimeoutError):
            await asyncio.to_thread(program)
        wait_s = None
        running = asyncio.create_task(asyncio.to_thread(program))
        async for question in person.questions():
            await person.answer(question.id, value=True)
        assert await running == [number * number for number in range(8)]
        assert await person.agent("a").get_state() == {"total": 28}
    assert sorted(happened) == list(range(8))


async def test_a_continued_run_warns_of_equal_steps_in_threads_that_have_joined_it(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    endpoints = [cluster.endpoint(node_id) for node_id in cluster.node_ids]
    tickets, errors = [1, 2], [ConnectionError()]
    both_have_joined = threading.Barrier(2, timeout=WAIT_S)

    @tallystick.step
    def draw_ticket() -> int:
        return tickets.pop()

    def draw(_number: int) -> int:
        both_have_joined.wait()
        return draw_ticket()

    def work(agent: SyncAgent) -> list[int]:
        with ThreadPoolExecutor(2, initializer=agent.use_run) as pool:
            drawn = sorted(pool.map(draw, range(2)))
        if errors:
            raise errors.pop()
        return drawn

    def program() -> list[int]:
        with tallystick.sync.connect(endpoints, namespace=cluster.namespace) as client:
            return client.agent("lottery").run(work)

    with pytest.raises(ConnectionError):
        await asyncio.to_thread(program)
    assert await asyncio.to_thread(program) == [1, 2]
    assert "could swap their results" in caplog.text
