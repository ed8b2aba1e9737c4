"""Threads, sessions and tasks of every framework, in one store in a folder.

Each function continues its framework's data. With `is_first`, it writes that data instead. The functions import their
frameworks themselves, so a missing one is a failure of its own.
"""

import operator
import uuid
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Annotated, TypedDict

from checking import WITHIN_S, Findings, connect, contents, equal, timed

LARGE = "A value of this size is stored as a payload. " * 18_000


@dataclass
class Order:
    item: str
    day: date


async def langgraph_threads(client, is_first: bool) -> None:
    from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
    from langgraph.channels.delta import DeltaChannel
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.types import interrupt

    from tallystick.integrations.langgraph import TallystickSaver, aonce

    saver = TallystickSaver(client, allowed_types=[Order])
    ran = []

    def thread(name, **more):
        return {"configurable": {"thread_id": name}, **more}

    def graph(state, *nodes, checkpointer=saver):
        builder = StateGraph(state)
        for name, node in nodes:
            builder.add_node(name, node).add_edge(START, name)
        return builder.compile(checkpointer=checkpointer)

    class Chat(MessagesState):
        order: Order
        document: str

    def model(state):
        call = {"name": "look", "args": {"n": len(state["messages"])}, "id": "call-1"}
        return {"messages": [AIMessage("Looking.", tool_calls=[call]), ToolMessage("Found.", tool_call_id="call-1")]}

    def extend(value, writes):
        return [*value, *(item for write in writes for item in write)]

    async def pay(state):
        receipt = await aonce("charge", lambda: ran.append("charge") or "receipt-1")
        return {"log": [f"{receipt}: {interrupt('Send the receipt?')}"]}

    def beside(state):
        ran.append("beside")
        return {"log": ["beside"]}

    log = TypedDict("Log", {"log": Annotated[list, operator.add]})
    chat = graph(Chat, ("model", model))
    delta = graph(TypedDict("Delta", {"log": Annotated[list, DeltaChannel(extend, snapshot_frequency=3)]}), ("say", lambda state: {"log": ["said"]}))
    refund = graph(log, ("inner", graph(log, ("pay", pay), checkpointer=None)), ("beside", beside))
    ann, order = "ann@example.org / 世界", Order("tea", date(2026, 1, 31))

    if is_first:
        await chat.ainvoke({"messages": [HumanMessage("Hello", id="first")], "order": order, "document": LARGE}, thread(ann))
        await chat.ainvoke({"messages": [HumanMessage("Grüße", id="first"), HumanMessage("More")]}, thread(ann, metadata={"turn": 2}))
        await saver.acopy_thread(ann, "pruned")
        await saver.aprune(["pruned"])
        runs = [str(uuid.UUID(int=number + 1)) for number in range(3)]
        for run_id in runs:
            await chat.ainvoke({"messages": [HumanMessage("Again")]}, thread("thinned", metadata={"run_id": run_id}))
        await saver.adelete_for_runs(runs[1:2])
        for number in range(4):
            await delta.ainvoke({"log": [number]}, thread("delta"))
        await refund.ainvoke({"log": []}, thread("interrupted"))
        equal(sorted(ran), ["beside", "charge"])
        return

    async def lengths(name, **options):
        return [len(each.values.get("messages", ())) async for each in chat.aget_state_history(thread(name), **options)]

    equal(await lengths(ann), [6, 4, 3, 3, 1, 0])
    equal(await lengths(ann, filter={"turn": 2}), [6, 4, 3])
    equal(await lengths("pruned"), [6])
    equal(await lengths("thinned"), [9, 7, 6, 3, 1, 0])
    for name in (ann, "pruned"):
        state = await chat.ainvoke({"messages": [HumanMessage("Bye")]}, thread(name))
        equal([each.content for each in state["messages"]], ["Grüße", "Looking.", "Found.", "More", "Looking.", "Found.", "Bye", "Looking.", "Found."])
        equal([state["messages"][1].tool_calls[0]["args"], state["order"], state["document"] == LARGE], [{"n": 1}, order, True])
    equal((await delta.ainvoke({"log": [4]}, thread("delta")))["log"], [each for number in range(5) for each in (number, "said")])

    (question,) = [each async for each in client.questions()]
    equal(question.value, "Send the receipt?")
    await client.answer(question.id, "yes")
    resume = await saver.await_for_answers(thread("interrupted"), timeout_s=WITHIN_S)
    equal(sorted((await refund.ainvoke(resume, thread("interrupted")))["log"]), ["beside", "receipt-1: yes"])
    equal(ran, [])  # Neither the effect nor the finished node ran again.
    await saver.adelete_thread("interrupted")
    equal([each.name async for each in client.agents(prefix="langgraph/interrupted")], [])


async def langgraph_store(client, is_first: bool) -> None:
    from tallystick.integrations.langgraph import TallystickStore

    store = TallystickStore(client)
    ann, long_key = ("users", "ann / 世界"), "key " * 100
    if is_first:
        await store.aput(ann, "tea", {"cups": 1})
        await store.aput(ann, "tea", {"cups": 3, "raw": b"\x00\xff"})
        await store.aput(ann, long_key, {"text": LARGE})
        await store.aput(("notes",), "for-centuries", {"cups": 0}, ttl=500 * 365 * 24 * 60)
        return
    equal(await store.alist_namespaces(), [("notes",), ann])
    equal([item.key for item in await store.asearch(("users",))], [long_key, "tea"])
    equal([item.value for item in await store.asearch((), filter={"cups": {"$gt": 1}})], [{"cups": 3, "raw": b"\x00\xff"}])
    assert (await store.aget(ann, long_key)).value == {"text": LARGE}
    equal(await store.asweep_ttl(), 0)
    equal((await store.aget(("notes",), "for-centuries")).value, {"cups": 0})
    await store.aput(ann, "tea", {"cups": 4})
    equal((await store.aget(ann, "tea")).value, {"cups": 4})


async def claude_agent_sdk(client, is_first: bool) -> None:
    import claude_agent_sdk as sdk

    from tallystick.integrations.claude_agent_sdk import TallystickSessionStore

    store = TallystickSessionStore(client)
    key = {"project_key": sdk.project_key_for_directory("/the project"), "session_id": str(uuid.UUID(int=7))}
    subagent = {**key, "subpath": "subagents/agent-1"}
    entries = [
        {"type": "user", "uuid": str(uuid.UUID(int=number)), "message": {"role": "user", "content": text}}
        for number, text in enumerate(("Plan the release", LARGE, "Thanks"))
    ]
    if is_first:
        await store.append(key, entries[:2])
        await store.append(subagent, entries[:1])
        return
    equal([each.summary for each in await sdk.list_sessions_from_store(store, "/the project")], ["Plan the release"])
    equal(await store.list_subkeys(key), ["subagents/agent-1"])
    equal(await store.load(subagent), entries[:1])
    await store.append(key, [entries[0], entries[2]])  # The store recognizes the repeated entry.
    assert await store.load(key) == entries


async def openai_agents(client, is_first: bool) -> None:
    from agents import Agent, Runner, RunState, function_tool
    from agents.testing import ScriptedModel, assistant_message, function_call

    from tallystick.integrations.openai_agents import TallystickSessions

    @function_tool(needs_approval=True)
    def refund(order: int) -> str:
        return f"refunded {order}"

    session = TallystickSessions(client).session("ann@example.org / 世界")
    turns = [[assistant_message(LARGE)], [function_call("refund", {"order": 7}, call_id="call-1")]]
    agent = Agent(name="support", model=ScriptedModel(turns if is_first else [[assistant_message("Done.")]]), tools=[refund])
    if is_first:
        await Runner.run(agent, "Hello", session=session)
        result = await Runner.run(agent, "Please refund order 7.", session=session)
        await session.save_run_state(result.to_state().to_json())
        return
    state = await RunState.from_json(agent, await session.pop_run_state())
    (call,) = state.get_interruptions()
    state.approve(call)
    equal((await Runner.run(agent, state, session=session)).final_output, "Done.")
    items = await session.get_items()
    equal([item.get("role") or item["type"] for item in items], ["user", "assistant", "user", "function_call", "function_call_output", "assistant"])
    equal([items[0]["content"], items[1]["content"][0]["text"] == LARGE, items[4]["output"]], ["Hello", True, "refunded 7"])


async def pydantic_ai(client, is_first: bool) -> None:
    from pydantic_ai import Agent, Conversation, DeferredToolRequests, ModelResponse, TextPart, ToolCallPart
    from pydantic_ai.models.function import FunctionModel

    from tallystick.integrations.pydantic_ai import TallystickConversationStore

    def scripted(messages, _info):
        if len(messages) == 1:
            return ModelResponse(parts=[TextPart(LARGE)])
        return ModelResponse(parts=[ToolCallPart("refund", {"order": 7}) if len(messages) == 3 else TextPart("Done.")])

    agent = Agent(FunctionModel(scripted), output_type=[str, DeferredToolRequests])

    @agent.tool_plain(requires_approval=True)
    def refund(order: int) -> str:
        return f"refunded {order}"

    store, name = TallystickConversationStore(client), "chat / 世界"
    if is_first:
        for prompt in ("Hello", "Please refund order 7."):
            conversation = await store.load(name) or Conversation(conversation_id=name)
            await store.save(await agent.run(prompt, conversation=conversation), scope="ann")
        await store.update(name, title="A refund")
        await store.fork(name, at=2, new_conversation_id="fork")
        return
    equal({each.conversation_id: each.title for each in await store.list_conversations(scope="ann")}[name], "A refund")
    equal(len((await store.load("fork")).messages), 2)
    conversation = await store.load(name)
    approvals = conversation.deferred_tool_requests.build_results(approve_all=True)
    await store.save(await agent.run(conversation=conversation, deferred_tool_results=approvals))
    said = [getattr(message.parts[0], "content", None) for message in (await store.load(name)).messages]
    equal([said[0], said[1] == LARGE, *said[2:]], ["Hello", True, "Please refund order 7.", None, "refunded 7", "Done."])


async def google_adk(client, is_first: bool) -> None:
    from google.adk.events import Event, EventActions
    from google.genai import types

    from tallystick.integrations.google_adk import TallystickSessionService

    def event(text, **delta):
        return Event(author="user", content=types.Content(role="user", parts=[types.Part(text=text)]), actions=EventActions(state_delta=delta))

    sessions = TallystickSessionService(client)
    user = {"app_name": "shop", "user_id": "ann@example.org / 世界"}
    if is_first:
        session = await sessions.create_session(**user, session_id="visit-1", state={"turns": 0, "app:open": True})
        await sessions.append_event(session, event("Hello", **{"turns": 1, "user:known": True, "temp:note": 1}))
        await sessions.append_event(session, event(LARGE, document=LARGE))
        return
    equal([each.id for each in (await sessions.list_sessions(**user)).sessions], ["visit-1"])
    equal(await sessions.get_user_state(**user), {"known": True})
    await sessions.append_event(await sessions.get_session(**user, session_id="visit-1"), event("Bye", turns=2))
    session = await sessions.get_session(**user, session_id="visit-1")
    assert session.state == {"turns": 2, "app:open": True, "user:known": True, "document": LARGE}
    assert [each.content.parts[0].text for each in session.events] == ["Hello", LARGE, "Bye"]


async def strands(client, is_first: bool) -> None:
    import asyncio

    from strands import Agent
    from strands.models import Model
    from strands.session import SnapshotSessionManager

    from tallystick.integrations.strands import TallystickStorage

    class CountingModel(Model):
        update_config = get_config = structured_output = lambda *_, **__: {}

        async def stream(self, messages, *_, **__):
            yield {"messageStart": {"role": "assistant"}}
            yield {"contentBlockDelta": {"delta": {"text": str(len(messages))}}}
            yield {"contentBlockStop": {}}
            yield {"messageStop": {"stopReason": "end_turn"}}

    storage = TallystickStorage(client)

    def talk() -> str:  # Strands blocks its caller, so it must not run on the client's event loop.
        session = SnapshotSessionManager("customer-1", storage=storage)
        return str(Agent(model=CountingModel(), session_manager=session, callback_handler=None)("Hello")).strip()

    values = {"notes/" + "long " * 60 + "key": b"\x00\xff", "notes/世界.md": LARGE.encode()}
    equal(await asyncio.to_thread(talk), "1" if is_first else "3")
    if is_first:
        for key, value in values.items():
            await storage.write(key, value)
    assert {key: await storage.read(key) for key in await storage.list("notes/")} == values


async def a2a(client, is_first: bool) -> None:
    from a2a.server.cluster import TaskVersion
    from a2a.server.context import ServerCallContext
    from a2a.types import Artifact, ListTasksRequest, Part, Task, TaskArtifactUpdateEvent, TaskState, TaskStatus

    from tallystick.integrations.a2a import TallystickTaskStore, TallystickVersionedTaskStore

    store, caller, name = TallystickVersionedTaskStore(client), ServerCallContext(), "task / 世界"
    texts = ["first", LARGE, "third", "last"]

    async def add(task, version, text):
        task.artifacts[0].parts.add(text=text)
        event = TaskArtifactUpdateEvent(task_id=name, artifact=Artifact(artifact_id="a", parts=[Part(text=text)]))
        return await store.save(task, event=event, prev_version=version, context=caller)

    if is_first:
        task = Task(id=name, context_id="c", status=TaskStatus(state=TaskState.TASK_STATE_INPUT_REQUIRED), artifacts=[Artifact(artifact_id="a")])
        version = TaskVersion.MISSING
        for text in texts[:-1]:
            version = await add(task, version, text)
        return
    waiting = ListTasksRequest(context_id="c", status=TaskState.TASK_STATE_INPUT_REQUIRED)
    equal([each.id for each in (await store.list(waiting, caller)).tasks], [name])
    stored = await store.get(name, caller)
    await add(stored.task, stored.version, texts[-1])
    assert [part.text for part in (await TallystickTaskStore(client).get(name, caller)).artifacts[0].parts] == texts
    async with aclosing(store.event_stream.subscribe(name, after=TaskVersion.MISSING, context=caller)) as events:
        assert [(await anext(events)).event.artifact.parts[0].text for _ in texts] == texts


ALL: tuple[Callable[..., Awaitable[None]], ...] = (
    langgraph_threads, langgraph_store, claude_agent_sdk, openai_agents, pydantic_ai, google_adk, strands, a2a,
)  # fmt: skip


async def write(folder: Path) -> None:
    async with connect(folder / "store") as client:
        for framework in ALL:
            await framework(client, is_first=True)


async def use(folder: Path, found: Findings) -> None:
    async with connect(folder / "store") as client:
        found.see("frameworks: the contents", await contents(client))
        for framework in ALL:
            async with timed(found, f"frameworks: {framework.__name__}"):
                await framework(client, is_first=False)
