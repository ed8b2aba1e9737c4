"""Questions to people: each gets one matching answer, from any client, even days later or on another machine."""

from __future__ import annotations

import asyncio
import json
from contextlib import aclosing
from typing import Any, cast

import pytest
from pydantic import BaseModel

import tallystick
from tallystick import Agent, AlreadyExists, Client, Conflict, Invalid, NotFound, Question, Reason, Revision, ops
from tallystick._model.names import QUESTIONS
from tallystick.agents import writes
from tallystick.runs import questions
from tallystick.runs.questions import QUESTION_BYTES
from tallystick.testing import SimCluster
from tallystick_node.cli.connection import Connection
from tallystick_node.cli.questions import _answer, _list
from tests.simulated.harness.cli import Simulated
from tests.simulated.runs.harness import simulated


async def listed(client: Client, agent: str | None = None) -> list[Question]:
    return [question async for question in client.questions(agent=agent)]


async def next_question(client: Client) -> Question:
    async for question in client.questions(follow=True):
        return question
    raise AssertionError


async def approve(agent: Agent, text: str, timeout_s: float | None = None) -> object:
    return await agent.ask(f"Send {text}?", timeout_s=timeout_s)


async def leave_open(client: Client, value: Any) -> Question:
    with pytest.raises(TimeoutError):
        await client.agent("a").ask(value, id="q", timeout_s=0)
    return await next_question(client)


@pytest.mark.parametrize("later", ["Paris?", "Rome?"])
@simulated()
async def test_an_answer_to_a_listed_question_does_not_reach_a_later_one(client: Client, later: str) -> None:
    old = await leave_open(client, "Paris?")
    await client.withdraw("q", agent="a")
    new = await leave_open(client, later)
    for late in (client.answer(old, value=True), client.answer("q", value=True, tag=old.tag)):
        with pytest.raises(NotFound, match="another one"):
            await late
    await client.answer(new, value=False)
    assert await client.agent("a").ask(later, id="q") is False


@simulated()
async def test_the_command_to_answer_is_logged_only_while_an_answer_is_missing(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", questions.__name__)
    await client.answer(await leave_open(client, "Paris?"), value=True)
    assert await client.agent("a").ask("Paris?", id="q") is True
    assert [record.levelname for record in caplog.records if record.name == questions.__name__] == ["INFO"]


@simulated()
async def test_a_question_that_is_asked_just_before_the_write_is_not_answered(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def replace_and_append(*args: Any) -> object:
        monkeypatch.undo()
        await client.withdraw("q", agent="a")
        await leave_open(client, "Rome?")
        return await writes.append(*args)

    old = await leave_open(client, "Paris?")
    monkeypatch.setattr(writes, "append", replace_and_append)
    with pytest.raises(NotFound, match="another one"):
        await client.answer(old, value=True)
    assert [each.value for each in await listed(client)] == ["Rome?"]


@pytest.mark.parametrize("value", [{"z": (1.0, -0.0, 1e20, 2**63), "a": "é"}, b"\xff", "x" * 200_000], ids=type)
@simulated()
async def test_a_question_has_one_tag_wherever_it_is_shown(
    client: Client, value: object, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", questions.__name__)
    following = asyncio.create_task(next_question(client))
    await asyncio.sleep(1)
    first, again = await leave_open(client, value), await leave_open(client, value)
    assert (await following).tag == first.tag == again.tag
    assert caplog.text.count(f"--tag {first.tag}") == 2


@simulated(nodes=3)
async def test_a_run_waits_and_any_client_answers_once(cluster: SimCluster, client: Client) -> None:
    async with cluster.connect() as person:
        running = asyncio.create_task(client.agent("a").run(approve, "this"))
        question = await next_question(person)
        assert (question.agent, question.value, question.response_schema) == ("a", "Send this?", None)
        with pytest.raises(Invalid, match="yes or no"):
            await person.answer(question.id, "maybe")
        answers = await asyncio.gather(
            *(each.answer(question.id, value=True) for each in (client, person)), return_exceptions=True
        )
        assert await running is True
        kept = [step.result async for step in client.agent("a").steps.list(results=True) if ":ask:" in step.name]
        assert kept == [True]  # for the record: the question itself has ended with its run
        assert sorted(type(each).__name__ for each in answers)[1] == "NoneType"
        assert await listed(person) == []
        with pytest.raises(NotFound) as caught:
            await person.answer(question.id, value=False)
        assert caught.value.reason is Reason.QUESTION_NOT_FOUND


@simulated()
async def test_of_two_answers_the_first_counts(client: Client) -> None:
    with pytest.raises(TimeoutError):
        await client.agent("a").ask("Go?", id="go", timeout_s=0)
    answers = await asyncio.gather(*(client.answer("go", value) for value in (True, False)), return_exceptions=True)
    (refused,) = [each for each in answers if each is not None]
    assert isinstance(refused, Conflict) and refused.reason is Reason.QUESTION_ANSWERED
    assert await client.agent("a").ask("Go?", id="go") is (answers[0] is None)
    assert await listed(client) == []


@pytest.mark.slow
@simulated()
async def test_a_question_outlives_its_program_and_its_answer_counts_for_that_text_alone(client: Client) -> None:
    for _ in range(2):
        with pytest.raises(TimeoutError, match="stays open"):
            await client.agent("a").run(approve, "this", 0)
    (question,) = await listed(client)
    with pytest.raises(TimeoutError):
        await client.agent("a").run(approve, "that", 0)
    assert len(await listed(client, "a")) == 2 and await listed(client, "b") == []
    await client.answer(question.id, value=True)
    with pytest.raises(TimeoutError):
        await client.agent("a").run(approve, "that", 0)
    assert await client.agent("a").run(approve, "this", 0) is True
    with pytest.raises(TimeoutError):  # a new run asks anew
        await client.agent("a").run(approve, "this", 0)
    with pytest.raises(TimeoutError):
        await client.agent("a").run(approve, "this", 0, resume=False)
    assert sorted(each.value for each in await listed(client)) == ["Send that?", "Send this?"]  # type: ignore[type-var]


@simulated()
async def test_an_answer_that_was_read_is_kept_by_the_run(client: Client) -> None:
    async def twice(agent: Agent) -> list[object]:
        return [await agent.ask("Again?"), await agent.ask("Again?", timeout_s=wait_s)]

    wait_s: float | None = 0
    running = asyncio.create_task(client.agent("a").run(twice))
    first = await next_question(client)
    await client.answer(first.id, value=True)
    with pytest.raises(TimeoutError):
        await running
    (second,) = await listed(client)
    assert (second.value, second.id != first.id) == (first.value, True)
    await client.answer(second.id, value=False)
    assert await client.agent("a").run(twice) == [True, False]


@simulated()
async def test_a_question_inside_a_step_belongs_to_it(client: Client) -> None:
    @tallystick.step
    async def order(item: str) -> object:
        tries.append(item)
        return await agent.ask(f"Order {item}?", timeout_s=0)

    async def buy(_: Agent) -> list[object]:
        return [await order("tea"), await order("tea")]

    tries: list[str] = []
    agent = client.agent("a")
    for count in (1, 2):
        with pytest.raises(TimeoutError):
            await agent.run(buy)
        assert len(tries) == count + (count > 1)  # no further attempts: only a person can change it
        (question,) = await listed(client)
        await client.answer(question.id, value=count == 1)
    assert await agent.run(buy) == [True, False]


@simulated()
async def test_questions_end_with_their_run_branch_and_agent(client: Client) -> None:
    async def changed(agent: Agent) -> None:
        if asks:
            await agent.ask("Go?", timeout_s=0)

    agent = client.agent("a")
    await agent.append(ops.set("/n", 1))
    branch = await agent.fork("try")
    for each in (agent, branch):
        with pytest.raises(TimeoutError):
            await each.ask("Go?", id=f"go-{each.branch}", timeout_s=0)
    asks = True
    with pytest.raises(TimeoutError):
        await agent.run(changed)
    assert len(await listed(client)) == 3
    asks = False
    with pytest.raises(tallystick.Conflict):
        await agent.run(changed)  # the new code has no such question
    assert len(await listed(client)) == 3
    await agent.run(changed, resume=False)
    assert {each.id for each in await listed(client)} == {"go-main", "go-try"}
    await branch.delete_branch()
    assert {each.id for each in await listed(client)} == {"go-main"}
    await agent.delete()
    assert await listed(client) == []
    assert [info.name async for info in client.agents()] == []


@simulated()
async def test_questions_are_in_no_listing_and_no_team(client: Client) -> None:
    agent = client.agent("a")
    await agent.update({"n": 1})
    for number in range(2):
        with pytest.raises(TimeoutError):
            await agent.ask("Go?", id=str(number), timeout_s=0)
    team = client.team()
    await team.checkpoint("before")
    await agent.update({"n": 2})
    await client.answer("0", value=True)
    await client.withdraw("1", agent="a")
    assert [state.member.agent async for state in team.states("before")] == ["a"]
    assert await team.roll_back("before") is not None
    assert await agent.get_state() == {"n": 1}
    assert await agent.ask("Go?", id="0") is True
    assert [info.name async for info in client.agents()] == ["a"]
    assert len([info async for info in client.agents(prefix=QUESTIONS)]) == 1


@pytest.mark.slow
@simulated()
async def test_an_id_names_one_question_of_an_agent(client: Client) -> None:
    for agent in ("a", "b"):
        with pytest.raises(TimeoutError):
            await client.agent(agent).ask("Book?", id="book-7", timeout_s=0)
    with pytest.raises(AlreadyExists) as caught:
        await client.agent("a").ask("Cancel?", id="book-7", timeout_s=0)
    assert caught.value.reason is Reason.QUESTION_EXISTS
    with pytest.raises(Invalid, match="name the agent"):
        await client.answer("book-7", value=True)
    await client.answer("book-7", value=True, agent="b")
    assert await client.agent("b").ask("Book?", id="book-7") is True
    waiting = asyncio.create_task(client.agent("a").ask("Book?", id="book-7"))
    await asyncio.sleep(1)
    await client.withdraw("book-7", agent="a")
    for withdrawn in (waiting, client.withdraw("book-7", agent="a")):
        with pytest.raises(NotFound):
            await withdrawn
    with pytest.raises(Invalid, match="needs an id"):
        await client.agent("a").ask("Book?")


class Booking(BaseModel):
    room: int
    note: str = ""


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("schema", "good", "bad"),
    [
        ({"enum": ["red", "blue"]}, "red", "green"),
        (Booking, {"room": 5}, {"room": "five"}),
        (list[int], [1, 2], [1, "b"]),
    ],
)
@simulated()
async def test_an_answer_is_checked_when_it_is_given(client: Client, schema: Any, good: Any, bad: Any) -> None:
    asking = asyncio.create_task(client.agent("a").ask({"pick": 1}, id="pick", response_schema=schema))
    await next_question(client)
    for wrong in (bad, True, None):
        with pytest.raises(Invalid) as caught:
            await client.answer("pick", wrong)
        assert caught.value.reason is Reason.SCHEMA_VIOLATION
    await client.answer("pick", good)
    assert await asking == good


@simulated()
async def test_questions_have_limits(client: Client) -> None:
    agent = client.agent("a")
    with pytest.raises(Invalid, match="limit"):
        await agent.ask("x" * QUESTION_BYTES, id="a", timeout_s=0)
    with pytest.raises(Invalid, match="at most"):
        await agent.ask("x", id="a" * 151, timeout_s=0)
    with pytest.raises(Invalid, match="JSON Schema"):
        await agent.ask("x", id="a", response_schema={"type": "wrong"}, timeout_s=0)
    with pytest.raises(TimeoutError):
        await agent.ask("x", id="a" * 150, response_schema={}, timeout_s=0)
    with pytest.raises(Invalid, match="limit"):
        await client.answer("a" * 150, "x" * QUESTION_BYTES)


@simulated()
async def test_followers_see_each_question_once(client: Client) -> None:
    async def follow() -> None:
        async for question in client.questions(follow=True):
            seen.append(question.id)  # noqa: PERF401 - seen while it runs

    seen: list[str] = []
    following = asyncio.create_task(follow())
    for number in range(5):
        with pytest.raises(TimeoutError):
            await client.agent("a").ask("Go?", id=str(number), timeout_s=0)
        await client.answer(str(number), value=True)
    await asyncio.sleep(5)
    following.cancel()
    assert seen == sorted(set(seen)) and seen[-1] == "4"


@simulated()
async def test_a_question_that_is_asked_while_a_follower_lists_comes_once(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def long_ago(*_: object) -> Revision:
        return Revision(1, 0)

    monkeypatch.setattr(questions, "current_revision", long_ago)
    seen: list[str] = []
    with pytest.raises(TimeoutError):
        await client.agent("a").ask("Go?", id="0", timeout_s=0)
    async with asyncio.timeout(5):
        async for question in client.questions(follow=True):
            seen.append(question.id)
            with pytest.raises(TimeoutError):
                await client.agent("a").ask("Go?", id=str(len(seen)), timeout_s=0)
            if len(seen) == 3:
                break
    assert seen == ["0", "1", "2"]


@pytest.mark.slow
@simulated()
async def test_the_command_line_lists_and_answers(cluster: SimCluster, capsys: pytest.CaptureFixture[str]) -> None:
    as_json, plain = (cast("Connection", Simulated(cluster, as_json=each)) for each in (True, False))
    async with cluster.connect() as client:
        agent = client.agent("a")
        schemas: list[dict[str, Any] | None] = [None, {"type": "string"}, {"type": "integer"}]
        for number, schema in enumerate(schemas):
            with pytest.raises(TimeoutError):
                await agent.ask("Which?", id=str(number), response_schema=schema, timeout_s=0)
        await _list(as_json, None, follow=False)
        assert [json.loads(line)["id"] for line in capsys.readouterr().out.splitlines()] == ["0", "1", "2"]
        await _list(plain, "a", follow=False)
        assert "yes or no" in capsys.readouterr().out
        with pytest.raises(Invalid):
            await _answer(plain, "0", "perhaps", None)
        for number, text in enumerate(["Yes", "5", "5"]):
            await _answer(plain, str(number), text, None)
        answers = [
            await agent.ask("Which?", id=str(number), response_schema=schema) for number, schema in enumerate(schemas)
        ]
        assert answers == [True, "5", 5]
        with pytest.raises(NotFound):
            await _answer(as_json, "9", "yes", None)


@pytest.mark.slow
@simulated()
async def test_a_waiting_program_logs_the_command_that_answers(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", questions.__name__)
    with pytest.raises(TimeoutError):
        await client.agent("a").ask("Go?", id="go", timeout_s=0)
    (command,) = [record.getMessage().partition("with: ")[2] for record in caplog.records]
    address = client.endpoints[0]
    tag = (await next_question(client)).tag
    assert command == f"tallystick answer go yes -n {client.namespace} -e {address} --tag {tag}"
    assert "Go?" not in caplog.text


@simulated()
async def test_a_limit_gives_the_oldest_open_questions(client: Client) -> None:
    for name in "edcba":
        with pytest.raises(TimeoutError):
            await client.agent(name).ask("May I?", id=f"of-{name}", timeout_s=0)
        await asyncio.sleep(0.01)
    await client.answer("of-e", value=True)
    assert [question.agent async for question in client.questions(limit=2)] == ["d", "c"]
    assert [question.agent async for question in client.questions(limit=9, agent="a")] == ["a"]
    for wrong in ({"limit": 0}, {"limit": 1, "follow": True}):
        with pytest.raises(Invalid, match="limit"):
            client.questions(**wrong)


@simulated()
async def test_a_log_that_holds_no_question_hides_no_other(client: Client) -> None:
    good = Question("good", "a", "main", "", "May I?").to_json()
    changes = ({"agent": 7}, {"asked_unix_ms": "now"}, {"asked_unix_ms": 2**62})
    for number, stored in enumerate((good, {"id": "1"}, *(good | change for change in changes))):
        await client.agent(questions.question_log("a", str(number))).append(ops.set("/question", stored))
    assert [question.id for question in await listed(client)] == ["good"]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("is_node_older", [False, True])
@simulated()
async def test_a_listing_by_prefix_reads_only_the_questions_of_those_agents(
    client: Client, monkeypatch, is_node_older
) -> None:
    read, parse, pages = [], questions.stored_question, questions.agent_pages
    monkeypatch.setattr(questions, "stored_question", lambda state: read.append(state) or parse(state))
    if is_node_older:
        monkeypatch.setattr(questions, "agent_pages", lambda *args, **_: pages(*args))

    async def ask(*agents: str) -> None:
        for agent in agents:
            with pytest.raises(TimeoutError):
                await client.agent(agent).ask("May I?", id="q", timeout_s=0)
            await asyncio.sleep(0.01)

    async def askers(**options: Any) -> list[str]:
        read.clear()
        found = [each.agent async for each in client.questions(prefix="ann/", **options)]
        assert is_node_older or options or len(read) == len(found)
        return found

    await ask("bob/1", "ann/2", "ann", "ann/1")
    assert (await askers(), await askers(limit=1)) == (["ann/2", "ann/1"], ["ann/2"])
    await client.withdraw("q", agent="ann/2")
    await ask("bob/2", "bob/3", "bob/4")
    assert await askers() == ["ann/1"]
    async with aclosing(client.questions(prefix="ann/", follow=True)) as followed:
        assert (await anext(followed)).agent == "ann/1"
        await ask("bob/5", "ann/2")
        assert (await anext(followed)).agent == "ann/2"
    assert await askers() == ["ann/1", "ann/2"]
