"""The text that remains in the output is the text that the turn has ended up with."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import pytest
from langchain_core.language_models import FakeListChatModel
from langchain_core.messages import AIMessage, RemoveMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import INPUT_TOKENS, pay, simulate
from tests.integrations.langgraph.test_run_graph import Model, refund
from tests.integrations.loop_checks import PROGRAM, execute, replayed
from tests.integrations.unchecked_replies import UncheckedReplies, cut_off
from tests.simulated.workflows.harness import killed_afterwards, shown_output

pytestmark = pytest.mark.slow

create_agent = pytest.importorskip("langchain.agents").create_agent
hooks = pytest.importorskip("langchain.agents.middleware")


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
                await run_graph(agent, graph, {"messages": [*messages]}, {"configurable": {"thread_id": "ann"}})

    execute(body, **options)
    assert not PROGRAM["warnings"]
    return "".join(PROGRAM["output"])


@pytest.mark.long(keep=2)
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


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("guardrail", "text"), [(scrub, "**: hello"), (reject, "")])
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_guardrail_reaches_the_text_of_an_earlier_execution(guardrail, text, is_nested):
    @hooks.after_model
    def ask(_state, _runtime):
        interrupt("Continue?")

    graph = create_agent(Model(), middleware=[ask, hooks.after_agent(guardrail)])
    assert shown(graph_of(graph) if is_nested else graph, answers=[True]) == text


def test_a_reply_comes_back_if_a_retry_accepts_it():
    errors = [ConnectionError()]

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


class TestAfterModel(UncheckedReplies):
    hook = staticmethod(hooks.after_model)

    async def turn(self, agent, text, check_s):
        async def check(state, _runtime):
            await asyncio.sleep(check_s if state["messages"][-1].text else 0)

        graph = create_agent(Model(), [pay], middleware=[self.hook(check)])
        return str(await run_graph(agent, graph, {"messages": [text]}))


class TestAfterAgent(TestAfterModel):
    hook = staticmethod(hooks.after_agent)


def test_a_killed_stream_is_withdrawn_if_the_next_attempt_has_no_text():
    class Down(Model):
        def parts(self, _messages):
            raise ConnectionError

    async def body(agent):
        await run_graph(agent, create_agent(Model()), {"messages": ["hi"]})
        await run_graph(
            agent, create_agent(next(models)), {"messages": ["bye"]}, {"configurable": {"thread_id": "ann"}}
        )

    async def scenario(cluster, client):
        async with killed_afterwards(cluster, replayed):
            run = await client.agent("ann").start(replayed)
            await cluster.sleep(5.5)
        async with client.worker(replayed):
            return "".join(await shown_output(run))

    PROGRAM["body"], models = body, iter([Model(), Down()])
    assert simulate(scenario) == "done: hi"


class Counting(Model):
    async def parts(self, messages):
        count = int(messages[-1].text[-1]) + 1
        yield f"done {count}."
        if count < 3:
            yield SimpleNamespace(id=str(count), name="pay", arguments={"amount": count})


@pytest.mark.parametrize("middleware", [hooks.after_model(scrub), pii("redact")])
def test_checked_replies_stay_when_the_budget_ends(middleware):
    graph = create_agent(Counting(), [pay], middleware=[middleware])
    text, _ = cut_off(lambda agent: run_graph(agent, graph, {"messages": ["0"]}), replies=2)
    assert text in ("** 1.", "[REDACTED_WORD] 1.[REDACTED_WORD] 2.")


@pytest.mark.parametrize("middleware", [[], [hooks.after_model(scrub)]])
def test_partial_text_is_withdrawn_after_a_stop(middleware):
    class Stuck(Model):
        async def parts(self, _messages):
            yield "half"
            await asyncio.sleep(100)

    graph = create_agent(Stuck(), middleware=middleware)
    assert cut_off(lambda agent: run_graph(agent, graph, {"messages": ["hi"]}))[0] == ""


@pytest.mark.parametrize(("guardrails", "word"), [([], "done"), ([hooks.after_model(scrub)], "**")])
def test_summarized_replies_stay_in_their_checked_form(guardrails, word):
    model = FakeListChatModel(responses=["summary"])
    summarize = hooks.SummarizationMiddleware(model, trigger=("messages", 5), keep=("messages", 2))
    graph = create_agent(Counting(), [pay], middleware=[summarize, *guardrails])
    assert shown(graph, turns=2, messages=["0"]) == f"{word} 1.{word} 2.{word} 3." * 2
