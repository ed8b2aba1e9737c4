"""Sessions under the SDK's runner and wrappers, with a scripted model."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from agents import Agent, RunConfig, Runner, RunState, function_tool
from agents.extensions.memory import EncryptedSession
from agents.memory import OpenAIResponsesCompactionSession, SessionSettings
from agents.testing import ScriptedModel, assistant_message, function_call


def answering(*texts):
    return Agent(name="test", model=ScriptedModel([[assistant_message(text, item_id=text)] for text in texts]))


def texts(items):
    return [item["content"] if isinstance(item["content"], str) else item["content"][0]["text"] for item in items]


async def streamed(*arguments, **options):
    result = Runner.run_streamed(*arguments, **options)
    async for _ in result.stream_events():
        pass
    return result


async def blocking(*arguments, **options):
    def run():
        try:
            return Runner.run_sync(*arguments, **options)
        finally:
            asyncio.get_event_loop().close()  # the SDK leaves the thread's loop open

    with ThreadPoolExecutor(1) as pool:
        return await asyncio.wrap_future(pool.submit(run))


# The oldest SDK calls that function in `run_sync`.
@pytest.mark.filterwarnings("ignore:'asyncio.get_event_loop_policy' is deprecated:DeprecationWarning:agents.run")
@pytest.mark.parametrize("run", [Runner.run, streamed, blocking])
async def test_a_run_gets_the_history_up_to_its_limit(run, sessions, session, twin):
    agent = answering("a1", "a2", "a3", "a4", "a5")
    await run(agent, "q1", session=session)
    await run(agent, "q2", session=twin)
    await run(agent, "q3", session=session, run_config=RunConfig(session_settings=SessionSettings(limit=2)))
    await run(agent, "q4", session=sessions.session("s", session_settings={"limit": 0}))
    await run(agent, "q5", session=sessions.session("other"))
    sent = [texts(call.input) for call in agent.model.calls]
    assert sent == [["q1"], ["q1", "a1", "q2"], ["q2", "a2", "q3"], ["q4"], ["q5"]]
    assert texts(await twin.get_items()) == ["q1", "a1", "q2", "a2", "q3", "a3", "q4", "a4"]


async def test_a_limit_that_cuts_off_a_tool_call_sends_no_result_without_it(sessions, session):
    call = {"type": "function_call", "call_id": "c", "name": "look", "arguments": "{}"}
    result = {"type": "function_call_output", "call_id": "c", "output": "seen"}
    await session.add_items([call, result, {"role": "assistant", "content": "a1"}])
    agent = answering("a2")
    await Runner.run(agent, "q2", session=sessions.session("s", session_settings={"limit": 2}))
    assert texts(agent.model.calls[0].input) == ["a1", "q2"]


async def test_a_rejected_call_is_not_run(session, twin):
    ran = []

    @function_tool(needs_approval=True)
    def refund() -> str:
        ran.append(1)
        return "done"

    model = ScriptedModel([[function_call("refund", {}, call_id="c")], [assistant_message("no refund")]])
    agent = Agent(name="test", model=model, tools=[refund])
    await session.save_run_state((await Runner.run(agent, "refund", session=session)).to_state().to_json())
    state = await RunState.from_json(agent, await twin.pop_run_state())
    state.reject(state.get_interruptions()[0])
    assert (await Runner.run(agent, state, session=twin)).final_output == "no refund"
    assert ran == []
    kinds = [item.get("type") for item in await session.get_items()]
    assert kinds == [None, "function_call", "function_call_output", "message"]


async def test_an_encrypted_session_stores_no_plain_text(session, client):
    encrypted = EncryptedSession("s", session, encryption_key="a key for this test")
    await Runner.run(answering("a secret answer"), "a secret question", session=encrypted)
    assert "a secret" not in repr((await client.agent(session.agent_name).read()).state)
    assert texts([await encrypted.pop_item(), *await encrypted.get_items()]) == ["a secret answer", "a secret question"]


async def test_a_compaction_session_replaces_the_history(session):
    async def compact(**_):  # in place of OpenAI's service
        return SimpleNamespace(output=[{"role": "user", "content": "summary"}], usage=None)

    service = SimpleNamespace(responses=SimpleNamespace(compact=compact))
    compacting = OpenAIResponsesCompactionSession("s", session, client=service, compaction_mode="input")
    await Runner.run(answering("a1"), "q1", session=compacting)
    await compacting.run_compaction({"force": True})
    assert texts(await session.get_items()) == ["summary"]


def test_an_approval_is_given_by_a_second_process_on_a_folder(run_example):
    first = run_example("integrations/openai_agents_approval.py", "./agents")
    assert first == "refund waits for approval: run this program again\n"
    second = run_example("integrations/openai_agents_approval.py", "./agents")
    assert second == "refunding order 7\nOrder 7 is refunded.\nthe session has 4 items\n"


def test_the_page(run_page):
    run_page("docs/integrations/openai-agents.md")
