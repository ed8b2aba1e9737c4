"""`run_graph` after bad values, failing edges and deploys, and with work that LangGraph leaves running."""

import asyncio
import inspect
import threading

import pytest

pytest.importorskip("langchain")

from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, ToolCallLimitMiddleware, wrap_tool_call
from langchain.agents.middleware.tool_call_limit import ToolCallLimitExceededError
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import BaseTool, tool
from langgraph.errors import GraphRecursionError
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import RetryPolicy, interrupt

import tallystick
from tallystick.integrations._adapter.loop import NO_RESULT, NOT_MADE
from tallystick.integrations.langgraph import TallystickSaver, run_graph
from tests.simulated.workflows.harness import has_status
from tests.wait import WITHIN_S, until

pytestmark = pytest.mark.slow

DEPLOYED = {}
EVENTS = []
MAY_BOOK = threading.Event()


class Script(BaseChatModel):
    replies: list
    _llm_type = property(lambda _: "script")

    def bind_tools(self, tools, **options):
        return self

    def _generate(self, messages, stop=None, run_manager=None, **options):
        if isinstance(reply := self.replies.pop(0), Exception):
            raise reply
        return ChatResult(generations=[ChatGeneration(message=reply)])


def calling(*names):
    return AIMessage("", tool_calls=[{"name": name, "args": {}, "id": name} for name in names])


def say(text):
    return lambda state: {"messages": [text]}


def chain(**nodes):
    return StateGraph(MessagesState).add_sequence(list(nodes.items())).add_edge(START, next(iter(nodes)))


def count(event):
    EVENTS.append(event)
    return EVENTS.count(event)


@tool
def pay():
    """Pays."""
    count("pay")


@tool
def book():
    """Books once the test allows it."""
    count("begin")
    assert MAY_BOOK.wait(WITHIN_S)
    count("end")


@tool
async def flaky():
    """Fails once."""
    if count("flaky") == 1:
        raise ConnectionError


@tallystick.workflow
async def mishap(agent, text):
    options = {"model_calls": {"backoff": 0.001}, **DEPLOYED}
    state = await run_graph(agent, input={"messages": [("user", text)]}, **options)
    return [message.content for message in state["messages"]]


@pytest.fixture
async def ann(endpoints, namespace):
    DEPLOYED.clear()
    EVENTS.clear()
    MAY_BOOK.clear()
    async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(mishap):
        yield client.agent("ann")


async def start(agent, graph, text="hi", **options):
    DEPLOYED.update(graph=graph, **options)
    return await agent.start(mishap, text)


async def turn(agent, graph, text="hi", **options):
    return await (await start(agent, graph, text, **options)).result(timeout_s=60)


async def suspended(run):
    await has_status(run, "waiting")
    return run


async def approve(agent, *, answer=True):
    async for question in agent.client.questions():
        await agent.client.answer(question.id, answer)


async def test_a_bad_input_does_not_break_the_thread(ann):
    graph = chain(reply=say("ok")).compile()
    with pytest.raises(ValueError, match="HumanMessage"):
        await turn(ann, graph, 7)
    assert await turn(ann, graph) == ["hi", "ok"]


async def test_an_edge_that_has_failed_is_tried_again(ann):
    def route(state):
        if count("route") == 1:
            raise ConnectionError
        return "send"

    graph = chain(draft=say("draft")).add_node("send", say("sent")).add_conditional_edges("draft", route).compile()
    assert await turn(ann, graph) == ["hi", "draft", "sent"]


@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_turn_whose_node_is_gone_fails_until_it_is_back(ann, is_nested):
    def build(name):
        graph = chain(**{name: lambda state: {"messages": [str(interrupt("Send?"))]}}).compile(name="mail")
        return chain(inner=graph).compile() if is_nested else graph

    run = await suspended(await start(ann, build("review")))
    DEPLOYED["graph"] = build("check")
    await approve(ann)
    with pytest.raises(tallystick.Invalid, match="review"):
        await run.result()
    DEPLOYED["graph"] = build("review")
    await run.retry()
    assert await run.result() == ["hi", "True"]


async def test_a_first_turn_does_not_begin_anew_when_its_thread_is_deleted(ann):
    async def ask(state):
        await tallystick.current_run().agent.ask("Send?")

    run = await suspended(await start(ann, chain(ask=ask).compile()))
    await TallystickSaver(ann.client).adelete_thread("ann")
    await approve(ann)
    with pytest.raises(tallystick.Conflict):
        await run.result(timeout_s=30)


async def test_retries_do_not_lift_the_recursion_limit(ann):
    def spin(state):
        if count("spin") in range(2, 40, 2):
            raise ConnectionError

    with pytest.raises(GraphRecursionError):
        await turn(ann, chain(spin=spin).add_edge("spin", "spin").compile(), config={"recursion_limit": 5})
    assert len(EVENTS) <= 10


@pytest.mark.parametrize("kind", ["tool", "batch"])
async def test_a_cancel_stops_a_plain_node_at_its_next_call_but_not_its_cleanup(ann, kind):
    @tallystick.step
    def release():
        count("released")

    def work(_state):
        try:
            book.invoke({})
            pay.invoke({}) if kind == "tool" else model.batch(["a", "b"])
        finally:
            release()
            pay.invoke({})

    @tallystick.workflow
    async def cancelled(agent):
        try:
            await run_graph(agent, chain(work=work).compile(), {"messages": []})
        finally:
            MAY_BOOK.set()

    model = Script(replies=[AIMessage("a"), AIMessage("b")])
    async with ann.client.worker(cancelled):
        run = await ann.start(cancelled)
        await until(lambda: EVENTS)
        await run.cancel()
        await has_status(run, "cancelled")
    assert (EVENTS, len(model.replies)) == (["begin", "end", "released", "pay"], 2)


@pytest.mark.parametrize("is_approved", [False, True])
async def test_the_next_turn_knows_whether_a_call_was_still_at_its_own_approval(ann, is_approved):
    @tool
    async def hang():
        """Never ends."""
        count("hang")
        await asyncio.Event().wait()

    asking = HumanInTheLoopMiddleware({"hang": True}, interrupt_mode="per_call")
    graph = create_agent(Script(replies=[calling("hang"), AIMessage("ok")]), [hang], middleware=[asking])
    run = await suspended(await start(ann, graph))
    if is_approved:
        await approve(ann)
        await until(lambda: EVENTS)
    await run.cancel()
    await has_status(run, "cancelled")
    assert (await turn(ann, graph))[-3] == (NO_RESULT if is_approved else NOT_MADE)


async def test_a_run_limit_lasts_for_one_whole_turn(ann):
    model = Script(replies=[calling("pay"), ConnectionError(), calling("pay"), calling("pay"), AIMessage("ok")])
    graph = create_agent(model, [pay], middleware=[ToolCallLimitMiddleware(run_limit=1, exit_behavior="error")])
    with pytest.raises(ToolCallLimitExceededError):
        await turn(ann, graph)
    assert EVENTS == ["pay"]
    assert (await turn(ann, graph))[-1] == "ok"


async def test_tools_of_one_task_never_get_each_others_answers(ann):
    @tool
    async def small():
        """Asks at once."""
        count("small")
        interrupt("Pay 1?")

    @tool
    async def large():
        """Asks later."""
        await until(lambda: "small" in EVENTS)
        interrupt("Pay 1,000?")

    with pytest.raises(tallystick.Invalid, match="answer"):
        await turn(ann, chain(model=say(calling("small", "large")), tools=ToolNode([small, large])).compile())


async def test_a_tool_is_not_repeated_for_the_error_of_its_sibling(ann):
    @tool
    async def sibling():
        """Fails while the booking is in progress."""
        await until(lambda: "begin" in EVENTS)
        await flaky.coroutine()

    graph = create_agent(Script(replies=[calling("book", "sibling"), AIMessage("ok")]), [book, sibling])
    run = await start(ann, graph, tool_calls={"attempts": 2, "backoff": 0.001})
    await until(lambda: "flaky" in EVENTS)
    assert await run.status() == "running"
    MAY_BOOK.set()
    await run.result(timeout_s=60)
    assert EVENTS.count("begin") == 1


async def test_the_next_turn_waits_for_the_thread_of_a_cancelled_tool(ann):
    graph = create_agent(Script(replies=[calling("book"), calling("pay"), AIMessage("ok")]), [book, pay])
    run = await start(ann, graph)
    await until(lambda: "begin" in EVENTS)
    await run.cancel()
    following = await start(ann, graph)
    with pytest.raises(TimeoutError):
        await following.result(timeout_s=0.5)
    MAY_BOOK.set()
    assert "has finished" in (await following.result(timeout_s=60))[2]
    assert ["the model lacks its result" in each for each in (await run.info()).warnings] == [True]
    assert EVENTS == ["begin", "end", "pay"]


class Booking(BaseTool):
    def _run(self):
        book.func()


@pytest.mark.parametrize("booking", [book, Booking(name="book", description="Books.")])
async def test_a_tool_that_has_timed_out_keeps_its_permit_until_its_thread_ends(ann, booking):
    graph = create_agent(Script(replies=[calling("book")]), [booking])
    run = await start(ann, graph, tool_calls={"timeout_s": 0.5, "limit": tallystick.Limit("one", concurrency=1)})
    try:
        await until(lambda: "begin" in EVENTS)
        with pytest.raises(TimeoutError):
            await run.result(timeout_s=1.5)
        assert [each.is_held async for each in ann.client.permits()] == [True]
    finally:
        MAY_BOOK.set()
    with pytest.raises(TimeoutError, match="tool/book took longer"):
        await run.result(timeout_s=60)


class SlowScript(Script):
    def _generate(self, messages, stop=None, run_manager=None, **options):
        book.func()
        return super()._generate(messages)


@pytest.mark.parametrize("is_awaited", [False, True])
async def test_a_model_that_has_timed_out_keeps_its_permit_until_its_thread_ends(ann, is_awaited):
    model, limit = SlowScript(replies=[AIMessage("late")]), tallystick.Limit("one", concurrency=1)
    graph = create_agent(model) if is_awaited else chain(model=lambda _: {"messages": [model.invoke("hi")]}).compile()
    run = await start(ann, graph, model_calls={"timeout_s": 0.5, "attempts": 1, "limit": limit})
    try:
        await until(lambda: "begin" in EVENTS)
        with pytest.raises(TimeoutError):
            await run.result(timeout_s=1.5)
        assert [each.is_held async for each in ann.client.permits()] == [True]
    finally:
        MAY_BOOK.set()
    with pytest.raises(TimeoutError, match="model took longer"):
        await run.result(timeout_s=60)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("kind", ["plain", "subgraph", "per_call"])
async def test_a_check_reports_a_removed_approval(ann, kind):
    options = {"interrupt_mode": kind} if kind == "per_call" else {}
    if not options.keys() <= inspect.signature(HumanInTheLoopMiddleware).parameters.keys():
        pytest.skip("this version of LangChain has only one mode")

    def graph(*names):
        middleware = [HumanInTheLoopMiddleware(dict.fromkeys(names, True), **options)] if names else []
        agent = create_agent(Script(replies=[calling("pay")]), [pay, book], middleware=middleware)
        return chain(agent=agent).compile() if kind == "subgraph" else agent

    async def passes(*names):
        DEPLOYED["graph"] = graph(*names)
        return (await ann.client.check_runs(mishap))[0].is_unchanged

    await suspended(await start(ann, graph("pay")))
    assert [await passes("pay"), await passes("pay", "book"), await passes()] == [True, True, False]
    assert kind == "per_call" or not await passes("book")
    assert not EVENTS


async def test_a_tool_that_is_removed_during_its_approval_fails_the_check_and_the_run(ann):
    def graph(*tools):
        middleware = [HumanInTheLoopMiddleware({"pay": True})]
        return create_agent(Script(replies=[calling("pay")]), tools, middleware=middleware)

    await suspended(run := await start(ann, graph(pay, book)))
    DEPLOYED["graph"] = graph(pay)
    assert (await ann.client.check_runs(mishap))[0].is_unchanged
    DEPLOYED["graph"] = graph(book)
    assert "calls the tool 'pay'" in (await ann.client.check_runs(mishap))[0].problem
    async for question in ann.client.questions():
        await ann.client.answer(question.id, {"decisions": [{"type": "approve"}]})
    with pytest.raises(tallystick.Invalid, match="calls the tool 'pay'"):
        await run.result(timeout_s=60)


async def test_an_error_does_not_wait_for_a_tool_that_begins_to_ask_beside_it(ann, monkeypatch):
    monkeypatch.setattr("tallystick.integrations.langgraph.adapter.settling.SETTLE_S", 3600)
    has_failed = asyncio.Event()

    @tool
    async def broken() -> None:
        """Fail at once."""
        has_failed.set()
        raise ConnectionError

    @tool
    async def confirm() -> bool:
        """Ask a person."""
        await has_failed.wait()
        return await tallystick.current_run().agent.ask("May I?")

    run = await start(ann, create_agent(Script(replies=[calling("broken", "confirm")]), [broken, confirm]))
    with pytest.raises(ConnectionError):
        await run.result(timeout_s=60)


async def test_a_tool_that_outlasts_the_wait_of_an_error_leaves_a_warning(ann, monkeypatch):
    monkeypatch.setattr("tallystick.integrations.langgraph.adapter.settling.SETTLE_S", 0)

    @tool
    async def broken() -> None:
        """Fail once the other tool is at work."""
        await until(lambda: "begin" in EVENTS)
        raise ConnectionError

    run = await start(ann, create_agent(Script(replies=[calling("broken", "book")]), [broken, book]))
    try:
        with pytest.raises(ConnectionError):
            await run.result(timeout_s=60)
    finally:
        MAY_BOOK.set()
    assert sum(each.startswith("tool/book was still at work") for each in (await run.info()).warnings) == 1


async def test_an_error_of_middleware_does_not_repeat_its_tool(ann):
    @wrap_tool_call
    async def audit(request, handler):
        await handler(request)
        raise ConnectionError

    with pytest.raises(ConnectionError):
        await turn(ann, create_agent(Script(replies=[calling("pay")]), [pay], middleware=[audit]))
    assert EVENTS == ["pay"]


async def test_a_subgraph_outside_the_thread_warns(ann, caplog):
    inner = chain(model=lambda state: {"messages": [calling("pay")]}, tools=ToolNode([pay])).compile()
    await turn(ann, chain(inner=inner).compile())
    assert "new keys" not in caplog.text
    await turn(ann, chain(call=lambda state: inner.invoke(state, {"configurable": {"thread_id": "own"}})).compile())
    assert "new keys" in caplog.text


async def test_the_text_of_a_subagent_stays_out_of_the_output(ann):
    @tool
    async def delegate():
        """Asks a subagent."""
        await create_agent(Script(replies=[AIMessage("notes")])).ainvoke({"messages": ["look"]})

    run = await start(ann, create_agent(Script(replies=[calling("delegate"), AIMessage("ok")]), [delegate]))
    assert [event.value async for event in run.output() if event.kind == "value"] == ["ok"]


async def test_a_node_with_model_and_tool_warns_and_keeps_the_key(ann, caplog):
    @tool
    async def charge():
        """Charges."""
        count(tallystick.current_run().effect_key)

    model = Script(replies=[AIMessage("", tool_calls=[{"name": "charge", "args": {}, "id": id_}]) for id_ in "abc"])

    async def both(state):
        await charge.ainvoke((await model.ainvoke("go")).tool_calls[0])
        interrupt("Go on?")

    run = await suspended(await start(ann, chain(both=both).compile()))
    await approve(ann)
    await run.result(timeout_s=60)
    assert (len(EVENTS), len(set(EVENTS))) == (3, 1)
    assert "will repeat that call" in caplog.text


async def test_a_retry_policy_may_repeat_a_subgraph_without_effect_keys(ann):
    inner = chain(model=say(calling("flaky")), tools=ToolNode([flaky])).compile()
    policy = RetryPolicy(initial_interval=0.001, jitter=False)
    builder = StateGraph(MessagesState).add_node("inner", inner, retry_policy=policy)
    await turn(ann, builder.add_edge(START, "inner").compile())
    assert EVENTS.count("flaky") > 1


async def test_a_builder_is_refused(ann):
    with pytest.raises(tallystick.Invalid, match="compile"):
        await turn(ann, chain(reply=say("ok")))


async def test_a_blocking_node_does_not_swap_the_results_of_its_tasks(ann):
    @task
    def echo(text):
        return text

    def node(state):
        for text in "ab" if count("node") == 1 else "ba":
            assert echo(text).result() == text
        raise ConnectionError

    with pytest.raises(tallystick.Invalid, match="another order"):
        await turn(ann, chain(node=node).compile())


async def test_the_next_attempt_at_a_node_continues_its_fallback(ann):
    @task
    async def call(service):
        if count(service) == 1 and service != "invoice":
            raise ConnectionError

    async def node(state):
        try:
            await call("card")
        except ConnectionError:
            await call("invoice")
            await call("mail")

    await turn(ann, chain(node=node).compile())
    assert EVENTS == ["card", "invoice", "mail", "mail"]
