"""Through ADK's runner, with a scripted model."""

import asyncio

import pytest
from google.adk.agents import LlmAgent, ParallelAgent
from google.adk.agents.run_config import RunConfig, StreamingMode
from google.adk.cli.utils.service_factory import create_session_service_from_options
from google.adk.errors import StaleSessionError
from google.adk.runners import Runner

from tallystick.integrations.google_adk import TallystickSessionService
from tests.integrations.google_adk.harness import Scripted, create, event, get, said, texts

pytestmark = pytest.mark.filterwarnings("ignore:.EXPERIMENTAL. feature .*JSON_SCHEMA_FOR_FUNC_DECL:UserWarning")


async def add(item: str, tool_context) -> str:
    """Put an item into the cart."""
    await asyncio.sleep(0)
    tool_context.state[item] = True
    tool_context.state["user:customer"] = True
    tool_context.state["temp:last"] = item
    return "added"


def runner_of(service, agent=None):
    agent = agent or LlmAgent(name="clerk", model=Scripted(), tools=[add])
    return Runner(agent=agent, app_name="shop", session_service=service, auto_create_session=True)


async def turn(runner, text, **options):
    return [each async for each in runner.run_async(user_id="ann", session_id="s", new_message=said(text), **options)]


@pytest.mark.long
async def test_another_service_continues_a_conversation_with_parallel_tools(service, other):
    await turn(runner_of(service), "buy tea milk")
    await turn(runner_of(other), "thanks")
    stored = await get(service)
    assert texts(stored) == ["buy tea milk", "seen 3", "thanks", "seen 5"]
    assert stored.state == {"tea": True, "milk": True, "user:customer": True}


@pytest.mark.long
async def test_streamed_text_is_stored_once(service):
    events = await turn(runner_of(service), "hi", run_config=RunConfig(streaming_mode=StreamingMode.SSE))
    assert [bool(each.partial) for each in events] == [True, False]
    assert texts(await get(service)) == ["hi", "seen 1"]


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:ParallelAgent is deprecated:DeprecationWarning")
async def test_parallel_agents_share_a_session(service):
    clerks = [LlmAgent(name=f"c{n}", model=Scripted(), tools=[add], output_key=f"said{n}") for n in range(4)]
    events = await turn(runner_of(service, ParallelAgent(name="all", sub_agents=clerks)), "buy tea")
    stored = await get(service)
    assert [each.id for each in stored.events[1:]] == [each.id for each in events]
    assert set(stored.state) == {"tea", "user:customer", "said0", "said1", "said2", "said3"}


@pytest.mark.long
async def test_a_rewind_restores_state_and_history(service, other):
    runner = runner_of(service)
    await turn(runner, "buy tea")
    unwanted = (await turn(runner, "buy milk"))[0].invocation_id
    await runner_of(other).rewind_async(user_id="ann", session_id="s", rewind_before_invocation_id=unwanted)
    await turn(runner, "thanks")
    stored = await get(service)
    assert (stored.state["tea"], stored.state["milk"], texts(stored)[-1]) == (True, None, "seen 5")


@pytest.mark.long
async def test_a_run_stops_when_another_writer_overtakes_it(service, other):
    async def add(item: str) -> str:
        """Write to the session from elsewhere."""
        await other.append_event(await get(other), event(item))
        return "added"

    with pytest.raises(StaleSessionError):
        await turn(runner_of(service, LlmAgent(name="clerk", model=Scripted(), tools=[add])), "buy tea")
    assert texts(await get(service)) == ["buy tea", "tea"]


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.EXPERIMENTAL. feature BUFFERED_SESSION_SERVICE:UserWarning")
async def test_the_buffering_service_writes_batches_through_it(service):
    buffered = pytest.importorskip("google.adk.sessions._buffered_session_service", reason="not in older versions")
    runner = runner_of(buffered.BufferedSessionService(service))
    await turn(runner, "buy tea")
    await turn(runner, "thanks")
    await runner.close()
    assert texts(await get(service)) == ["buy tea", "seen 3", "thanks", "seen 5"]


@pytest.mark.long
def test_blocking_runs_on_a_folder_that_is_opened_again(tmp_path):
    for expected in (["seen 1", "seen 3"], ["seen 5", "seen 7"]):
        with TallystickSessionService(tmp_path / "agents") as service:
            runner = runner_of(service)
            events = [
                each for _ in range(2) for each in runner.run(user_id="ann", session_id="s", new_message=said("hi"))
            ]
            assert [each.content.parts[0].text for each in events] == expected


@pytest.mark.long
async def test_a_blocking_run_beside_the_loop_that_has_used_the_service(service):
    await create(service)
    assert len(list(runner_of(service).run(user_id="ann", session_id="s", new_message=said("hi")))) == 1
    assert texts(await get(service)) == ["hi", "seen 1"]


@pytest.mark.long
def test_the_page_and_the_service_that_it_registers(run_page, tmp_path):
    run_page("docs/integrations/google-adk.md")
    with create_session_service_from_options(base_dir=tmp_path, session_service_uri="tallystick://") as service:
        made = asyncio.run(create(service, None))
        assert asyncio.run(get(service, made.id)) == made


@pytest.mark.long
def test_the_example_continues_in_a_second_process(run_example):
    assert "The cart has: tea." in run_example("integrations/google_adk_cart.py", "tea")
    assert "The cart has: tea, milk." in run_example("integrations/google_adk_cart.py", "milk")
