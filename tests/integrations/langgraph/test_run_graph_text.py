"""The text that remains in the output is the text that the turn has ended up with."""

from contextlib import suppress
from types import SimpleNamespace

import pytest
from langchain.agents import create_agent
from langchain.agents import middleware as hooks
from langchain_core.messages import AIMessage, RemoveMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import INPUT_TOKENS
from tests.integrations.langgraph.test_run_graph import Model, refund
from tests.integrations.loop_checks import PROGRAM, execute

pytestmark = pytest.mark.slow


def scrub(state, _runtime):
    last = state["messages"][-1]
    return {"messages": [last.model_copy(update={"content": last.text.replace("done", "**")})]}


def remove(state, _runtime):
    return {"messages": [RemoveMessage(state["messages"][-1].id)]}


def reject(_state, _runtime):
    raise PermissionError("unsafe")


@hooks.wrap_model_call
async def rewrite_call(request, handler):
    return AIMessage((await handler(request)).result[0].text.replace("done", "**"))


@hooks.wrap_model_call
async def reject_call(request, handler):
    await handler(request)
    raise PermissionError("unsafe")


@hooks.before_agent(can_jump_to=["end"])
def canned(_state, _runtime):
    return {"messages": [("ai", "No.")], "jump_to": "end"}


def pii(strategy):
    return hooks.PIIMiddleware("word", detector="done", strategy=strategy, apply_to_output=True)


def graph_of(node):
    return StateGraph(MessagesState).add_node("only", node).add_edge(START, "only").compile()


def shown(graph, *, turns=1, messages=("hello",), **options):
    async def body(agent):
        for _ in range(turns):
            with suppress(PermissionError, hooks.PIIDetectionError):
                await run_graph(agent, graph, {"messages": [*messages]})

    execute(body, **options)
    assert not PROGRAM["warnings"]
    return "".join(PROGRAM["output"])


@pytest.mark.parametrize(
    ("middleware", "text"),
    [
        (hooks.PIIMiddleware("email", apply_to_output=True), "done: hello"),
        (pii("redact"), "[REDACTED_WORD]: hello"),
        (hooks.after_model(scrub), "**: hello"),
        (hooks.after_agent(scrub), "**: hello"),
        (rewrite_call, "**: hello"),
        (canned, "No."),
        (hooks.after_model(remove), ""),
        (hooks.after_model(reject), ""),
        (hooks.after_agent(reject), ""),
        (reject_call, ""),
    ],
)
def test_the_output_has_what_the_middleware_leaves(middleware, text):
    assert shown(create_agent(Model(), middleware=[middleware]), turns=2) == text * 2


@pytest.mark.parametrize(("guardrail", "text"), [(scrub, "**: hello"), (reject, "")])
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_guardrail_reaches_the_text_of_an_earlier_execution(guardrail, text, is_nested):
    @hooks.after_model
    def ask(_state, _runtime):
        interrupt("Continue?")

    graph = create_agent(Model(), middleware=[ask, hooks.after_agent(guardrail)])
    assert shown(graph_of(graph) if is_nested else graph, answers=[True]) == text


def test_a_reply_comes_back_if_a_retry_accepts_it():
    errors = [ConnectionError()] * 5

    @hooks.after_model
    def check(_state, _runtime):
        if errors:
            raise errors.pop()

    assert shown(create_agent(Model(), middleware=[check]), retries=1) == "done: hello"


def test_a_blocked_reply_is_paid_once():
    assert shown(create_agent(Model(), middleware=[pii("block")])) == ""
    assert PROGRAM["usage"]["input_tokens"] == INPUT_TOKENS


def test_replies_in_the_input_are_not_shown():
    assert shown(create_agent(Model(), middleware=[canned]), messages=["a", ("ai", "b"), "c", ("ai", "d")]) == "No."


@pytest.mark.parametrize("adds_reply", [False, True])
def test_text_stays_if_it_goes_elsewhere_or_is_followed_by_a_users_message(adds_reply):
    async def write(state):
        reply = await Model().ainvoke(state["messages"])
        return {"messages": [reply, "thanks"] if adds_reply else []}

    shown(graph_of(write))
    assert PROGRAM["output"] == ["done: ", "hello"]


@pytest.mark.parametrize("middleware", [hooks.after_model(scrub), pii("redact")])
def test_the_replies_around_an_approval_keep_their_order(middleware):
    class Talkative(Model):
        async def parts(self, messages):
            yield f"done {len(messages)}."
            if len(messages) == 1:
                yield SimpleNamespace(id="1", name="refund", arguments={"amount": 5})

    text = shown(create_agent(Talkative(), [refund], middleware=[middleware]), answers=[False])
    assert text.replace("[REDACTED_WORD]", "**") == "** 1.** 3."
