"""Agents of deepagents and LangChain, which are installed beside the newest LangGraph only."""

from __future__ import annotations

import enum
import itertools

import pytest
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.types import Command
from pydantic import BaseModel

from tallystick import Conflict, RetentionPolicy
from tests.integrations.langgraph.graphs import thread
from tests.integrations.langgraph.test_refused_runs import load_first

deepagents = pytest.importorskip("deepagents", reason="deepagents needs a newer LangGraph")


class Mood(enum.Enum):
    GOOD = "good"


class Answer(BaseModel):
    mood: Mood


class Model(GenericFakeChatModel):
    def bind_tools(self, *_args, **_options):
        return self


def call(name, **arguments):
    return AIMessage("", tool_calls=[{"name": name, "args": arguments, "id": "c1"}])


def agent(saver, replies, **options):
    return deepagents.create_deep_agent(Model(messages=iter(replies)), checkpointer=saver, **options)


def test_a_refund_that_one_approves_and_one_rejects(new_saver, monkeypatch):
    paid = []

    @tool
    def refund(order: int) -> str:
        """Pays the money back."""
        paid.append(order)
        return "paid"

    def decide(saver, decision):
        graph = agent(saver, [decision], tools=[refund], interrupt_on={"refund": True})
        return saver.resume(graph, Command(resume={"decisions": [{"type": decision}]}), thread())

    graph = agent(new_saver(), [call("refund", order=7)], tools=[refund], interrupt_on={"refund": True})
    graph.invoke({"messages": ["refund 7"]}, thread())
    approver = new_saver()
    finish = load_first(monkeypatch, approver, lambda: decide(approver, "approve"))

    try:
        with pytest.raises(Conflict):
            decide(new_saver(), "reject")
    finally:
        finish()

    assert paid == [7]
    assert [each.content for each in graph.get_state(thread()).values["messages"][2:]] == ["paid", "approve"]


@pytest.mark.long
def test_messages_and_files_outlast_retention(saver, new_saver, blocking_client):
    chat = agent(saver, itertools.repeat("noted"))
    for _ in range(30):
        chat.invoke({"messages": ["hi"]}, thread())
    blocking_client.retention.set(RetentionPolicy(max_mutations=2))
    assert sum(done.mutations for done in blocking_client.retention.run()) > 100
    writer = agent(new_saver(), [call("write_file", file_path="/plan.md", content="tea"), "written"])
    writer.invoke({"messages": ["write a plan"]}, thread())
    list(blocking_client.retention.run())

    state = agent(new_saver(), ["noted"]).invoke({"messages": ["hi"]}, thread())

    assert (len(state["messages"]), list(state["files"])) == (66, ["/plan.md"])


def test_a_subagent_asks_for_an_approval(saver):
    @tool
    def send() -> str:
        """Sends the mail."""
        return "sent"

    model = Model(messages=iter([call("send"), "it is sent"]))
    clerk = {"name": "clerk", "description": "", "system_prompt": "", "model": model, "tools": [send]}
    replies = [call("task", description="send it", subagent_type="clerk"), "done"]
    graph = agent(saver, replies, subagents=[clerk | {"interrupt_on": {"send": True}}])
    (asked,) = graph.invoke({"messages": ["mail Ann"]}, thread())["__interrupt__"]

    state = saver.resume(graph, Command(resume={asked.id: {"decisions": [{"type": "approve"}]}}), thread())

    assert [each.content for each in state["messages"][2:]] == ["it is sent", "done"]


def test_the_class_of_a_structured_answer_is_all_that_must_be_allowed(new_saver, caplog):
    from langchain.agents.structured_output import ToolStrategy

    for _ in range(2):
        graph = agent(
            new_saver(allowed_types=[Answer]), [call("Answer", mood="good")], response_format=ToolStrategy(Answer)
        )
        assert graph.invoke({"messages": ["hi"]}, thread())["structured_response"] == Answer(mood=Mood.GOOD)
    assert "allowed_types" not in caplog.text
