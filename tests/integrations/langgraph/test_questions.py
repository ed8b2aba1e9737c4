"""Interrupts as questions to people."""

from __future__ import annotations

import asyncio
import datetime
import inspect
import json
import subprocess
import sys

import pytest
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langgraph.func import entrypoint, task
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt

from tallystick import Invalid, NotFound
from tallystick.integrations.langgraph.saver import interrupts
from tests.integrations.langgraph.graphs import Log, chain, say, thread
from tests.wait import until


def asks(value, **options):
    return lambda state: {"log": [interrupt(value, **options)]}


def parallel(saver, count):
    builder = StateGraph(Log)
    for n in range(count):
        builder.add_node(f"n{n}", asks(n)).add_edge(START, f"n{n}")
    return builder.compile(checkpointer=saver)


def open_values(client):
    return sorted((each.value for each in client.questions()), key=str)


def answer(client, value):
    (question,) = client.questions()
    client.answer(question, value)


@pytest.mark.long
def test_the_command_line_lists_and_answers_an_interrupt(saver, new_saver, endpoints, namespace):
    def tallystick(*words):
        command = [sys.executable, "-m", "tallystick_node.cli", *words, "-e", endpoints, "-n", namespace]
        return subprocess.check_output(command, text=True, timeout=120)

    (raised,) = chain(saver, ask=asks({"send": "mail"})).invoke({"log": []}, thread())["__interrupt__"]
    listed = json.loads(tallystick("questions", "--json"))
    assert (listed["id"], listed["value"], listed["agent"]) == (raised.id, {"send": "mail"}, "langgraph/t/graph")

    tallystick("answer", raised.id, '{"approved": false}')

    other = new_saver()
    command = other.wait_for_answers(thread())
    assert chain(other, ask=asks("?")).invoke(command, thread()) == {"log": [{"approved": False}]}
    assert other.wait_for_answers(thread()) is None


async def test_waiting_ends_with_the_answers_to_all_branches(async_saver, blocking_client):
    graph = parallel(async_saver, 3)
    await graph.ainvoke({"log": []}, thread())
    first, *others = blocking_client.questions()
    blocking_client.answer(first.id, first.value * 10)
    with pytest.raises(TimeoutError):
        await async_saver.await_for_answers(thread(), timeout_s=0)

    waiting = asyncio.create_task(async_saver.await_for_answers(thread()))
    for question in others:
        await asyncio.to_thread(blocking_client.answer, question.id, question.value * 10)

    assert await graph.ainvoke(await waiting, thread()) == {"log": [0, 10, 20]}
    assert list(blocking_client.agents(prefix="tallystick.")) == []


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("durability", ["async", "exit"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_each_repetition_of_a_question_needs_its_own_answer(saver, blocking_client, is_nested, durability):
    def ask(state):
        return {"log": [interrupt("approve?") for _ in range(3)]}

    graph = chain(saver, node=chain(None, ask=ask) if is_nested else ask)
    result = graph.invoke({"log": []}, thread(), durability=durability)
    for n in range(3):
        answer(blocking_client, n)
        graph.invoke(None, thread(), durability=durability)  # as a restarted program does: the answer stays
        result = graph.invoke(saver.wait_for_answers(thread(), timeout_s=0), thread(), durability=durability)
    assert result == {"log": [0, 1, 2]}


def test_a_changed_question_loses_its_answer(saver, blocking_client):
    chain(saver, ask=asks("pay 5?")).invoke({"log": []}, thread())
    answer(blocking_client, "yes")
    chain(saver, ask=asks("pay 500?")).invoke(None, thread())
    assert open_values(blocking_client) == ["pay 500?"]


def test_an_interrupt_in_a_task_of_the_functional_api(saver, blocking_client):
    @task
    def ask(n):
        return interrupt(n)

    @entrypoint(checkpointer=saver)
    def main(_):
        return [ask(1).result(), ask(2).result()]

    result = main.invoke(0, thread())
    for text in "ab":
        answer(blocking_client, text)
        result = main.invoke(saver.wait_for_answers(thread()), thread())
    assert (result, open_values(blocking_client)) == (["a", "b"], [])


@pytest.mark.parametrize(
    "move_on",
    [
        lambda graph: graph.invoke(Command(resume="directly"), thread()),
        lambda graph: graph.invoke({"log": ["new input"]}, thread(), interrupt_before=["a"]),
        lambda graph: graph.update_state(thread(), {"log": ["edited"]}, as_node="ask"),
        lambda graph: graph.update_state(list(graph.get_state_history(thread()))[1].config, {}, as_node="ask"),
        lambda graph: graph.checkpointer.delete_thread("t"),
    ],
    ids=["resume", "input", "update", "fork", "delete"],
)
def test_a_question_ends_when_the_thread_continues_otherwise(saver, new_saver, blocking_client, move_on):
    chain(saver, a=say("a"), ask=asks("?")).invoke({"log": []}, thread())
    assert open_values(blocking_client) == ["?"]
    move_on(chain(new_saver(), a=say("a"), ask=asks("?")))
    assert list(blocking_client.agents(prefix="tallystick.")) == []


def test_a_branch_that_is_resumed_ends_only_its_question(saver, blocking_client):
    graph = parallel(saver, 2)
    raised = {each.value: each.id for each in graph.invoke({"log": []}, thread())["__interrupt__"]}
    graph.invoke(Command(resume={raised[0]: "zero"}), thread())
    assert open_values(blocking_client) == [1]
    answer(blocking_client, "one")
    assert saver.wait_for_answers(thread()).resume == {raised[1]: "one"}


async def test_waiting_fails_when_the_thread_is_deleted(async_saver, caplog):
    await chain(async_saver, ask=asks("?")).ainvoke({"log": []}, thread())
    caplog.set_level("INFO", "tallystick.runs.questions")
    waiting = asyncio.create_task(async_saver.await_for_answers(thread()))
    await until(lambda: "tallystick answer" in caplog.text, within_s=60)
    await async_saver.adelete_thread("t")
    with pytest.raises(NotFound):
        await waiting


@pytest.mark.skipif("response_schema" not in inspect.signature(interrupt).parameters, reason="LangGraph is too old")
def test_an_answer_must_fit_the_schema(saver, blocking_client):
    graph = chain(saver, ask=asks("how many?", response_schema=int))
    graph.invoke({"log": []}, thread())
    with pytest.raises(Invalid, match="does not fit"):
        answer(blocking_client, "many")
    answer(blocking_client, 3)
    assert graph.invoke(saver.wait_for_answers(thread()), thread()) == {"log": [3]}


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ({"day": datetime.date(2030, 1, 2)}, {"day": "2030-01-02"}),
        ("x" * 300_000, "'" + "x" * 1999),
        ({"$payload": "0" * 64, "size_bytes": 1}, repr({"$payload": "0" * 64, "size_bytes": 1})),
        ([float("nan")], "[nan]"),
    ],
    ids=["date", "long", "like a payload", "nan"],
)
def test_any_value_can_be_asked(saver, blocking_client, value, shown):
    chain(saver, ask=asks(value)).invoke({"log": []}, thread())
    assert open_values(blocking_client) == [shown]


def test_questions_can_be_turned_off(new_saver, blocking_client):
    chain(new_saver(questions=False), ask=asks("?")).invoke({"log": []}, thread())
    assert open_values(blocking_client) == []


APPROVAL = {
    "action_requests": [{"name": "refund", "args": {"order": 7}}, {"name": "mail", "args": {}}],
    "review_configs": [
        {"action_name": "refund", "allowed_decisions": ["approve", "reject"]},
        {"action_name": "mail", "allowed_decisions": ["edit", "respond"]},
    ],
}
DECIDED = {"decisions": [{"type": "approve"}, {"type": "edit", "edited_action": {"name": "mail", "args": {"to": "a"}}}]}


def test_an_approval_takes_only_an_allowed_decision_for_each_call(saver, blocking_client):
    chain(saver, ask=asks(APPROVAL)).invoke({"log": []}, thread())
    approve, edit = DECIDED["decisions"]
    wrong = [
        [approve],
        [approve, edit, edit],
        [edit, approve],
        [approve, {"type": "edit"}],
        [approve, {"type": "respond"}],
    ]
    for each in (True, {}, *({"decisions": decisions} for decisions in wrong)):
        with pytest.raises(Invalid, match="does not fit"):
            answer(blocking_client, each)
    answer(blocking_client, DECIDED)
    assert saver.wait_for_answers(thread(), timeout_s=0).resume.popitem()[1] == DECIDED


@pytest.mark.parametrize("value", [{"action_requests": [], "review_configs": []}, {**APPROVAL, "review_configs": [1]}])
def test_a_value_that_only_resembles_an_approval_takes_any_answer(saver, blocking_client, value):
    chain(saver, ask=asks(value)).invoke({"log": []}, thread())
    answer(blocking_client, "any")
    assert saver.wait_for_answers(thread(), timeout_s=0).resume.popitem()[1] == "any"


@pytest.mark.parametrize("first", [DECIDED, True])
def test_an_approval_without_its_schema_keeps_only_an_answer_that_fits(saver, blocking_client, monkeypatch, first):
    with monkeypatch.context() as older:
        older.setattr(interrupts, "approval_schema", lambda _, **_options: None)
        chain(saver, ask=asks(APPROVAL)).invoke({"log": []}, thread())
    answer(blocking_client, first)
    if first is True:
        with pytest.raises(TimeoutError):
            saver.wait_for_answers(thread(), timeout_s=0)
        with pytest.raises(Invalid, match="does not fit"):
            answer(blocking_client, first)
        answer(blocking_client, DECIDED)
    assert saver.wait_for_answers(thread(), timeout_s=0).resume.popitem()[1] == DECIDED


def test_langchain_s_middleware_goes_on_after_a_wrong_answer(saver, blocking_client):
    agents, middleware = (pytest.importorskip(f"langchain.{name}") for name in ("agents", "agents.middleware"))

    class Model(GenericFakeChatModel):
        def bind_tools(self, *_, **__):
            return self

    def refund(order: int) -> str:
        """Pays the money back."""
        return f"paid {order}"

    call = AIMessage("", tool_calls=[{"name": "refund", "args": {"order": 7}, "id": "c"}])
    asking = middleware.HumanInTheLoopMiddleware({"refund": True})
    agent = agents.create_agent(Model(messages=iter([call, "done"])), [refund], middleware=[asking], checkpointer=saver)
    agent.invoke({"messages": ["refund 7"]}, thread())
    with pytest.raises(Invalid, match="does not fit"):
        answer(blocking_client, value=True)
    answer(blocking_client, {"decisions": [{"type": "approve"}]})
    state = agent.invoke(saver.wait_for_answers(thread(), timeout_s=0), thread())
    assert [each.content for each in state["messages"]] == ["refund 7", "", "paid 7", "done"]
