"""What the console finds out about runs, without a browser."""

import asyncio
import contextlib
from datetime import timedelta

import pytest

import tallystick
from tallystick import Caller
from tallystick.v1 import workflow_pb2
from tallystick_node.console import formats, limits, rights
from tallystick_node.console.agent import runs
from tallystick_node.console.agent.conversation import groups_of, plain_conversation
from tallystick_node.console.agent.log_reads import read_head
from tallystick_node.console.agent.run_card import step_lane
from tallystick_node.console.overview_runs import read_backlog
from tallystick_node.console.run_search import Filters, RunSearch, kind_of
from tallystick_node.console.workflows import Output, follow_output, read_details
from tests.console import demo_runs
from tests.console.harness import simulate


async def doing_of(agent):
    head = await read_head(agent)
    questions = [each async for each in agent.client.questions(agent=agent.name)]
    return await runs.read_doing(agent, head, await runs.read_recent_steps(agent, head.seq), questions)


async def lanes_of(agent, run):
    head, steps = await read_head(agent), (await runs.read_steps(agent, run)).newest
    outcomes = {each.ended_seq: await runs.read_outcome(agent, each.ended_seq, head) for step in steps for each in step}
    return [step_lane(step, outcomes, head, 0) for step in steps]


@tallystick.step(attempts=1)
async def work(seconds):
    await asyncio.sleep(abs(seconds))
    if seconds < 0:
        raise ValueError("negative")
    return seconds


async def plain(agent, *seconds):
    for each in seconds:
        await work(each)


@tallystick.workflow
async def job(agent, *seconds, note=""):
    tallystick.usage(dollars=1)
    await plain(agent, *seconds)


def test_a_run_has_its_reason_cost_parallel_steps_attempts_and_children():
    async def scenario(cluster):
        async with cluster.connect() as client:
            client._calls.has_previews = True
            await demo_runs.write(client)
            agent = client.agent(demo_runs.AGENT)
            doing = await doing_of(agent)
            run = runs.current(doing.runs)
            assert (doing.status, [each.status for each in doing.runs]) == ("waiting", ["waiting", "done"])
            assert run.why == f'It waits for a person to answer "{demo_runs.QUESTION}"'
            assert doing.usage["output_tokens"] == sum(each.info.usage["output_tokens"] for each in doing.runs) > 0

            first, *tools, last = await lanes_of(agent, run)
            tools = {lane.title: lane for lane in tools}
            assert (first.title, last.title, len(tools)) == ("think", "think", 3)
            assert max(lane.bars[0][0] for lane in tools.values()) < min(lane.bars[0][1] for lane in tools.values())
            begun, ended, _ = tools["read_policy"].bars[0]
            assert ended - begun == pytest.approx(900, abs=100)
            assert tools["find_order"].value.endswith('→ {"item": "linen armchair", "eur": 240}')
            assert tools["find_order"].preview == "order=5531"
            parcel = tools["track_parcel"]
            assert ([bar[2] for bar in parcel.bars], parcel.note) == (["failed", "done"], "2 attempts")
            assert parcel.error == "Attempt 1: ConnectionError: the carrier did not answer"

            starts = (await runs.read_steps(agent, run)).starts
            assert [each.agent for each in await runs.read_children(agent, run.info, starts)] == ["support/ann/photo"]
            output = [each async for each in follow_output(client, agent.name, "turn-1")][-1]
            assert output.text == "I am sorry to hear that. What is the number of your order? "
            assert list(output.usage.values()) == [doing.runs[1].info.usage]

    simulate(scenario)


def test_plain_runs_are_done_failed_running_paused_or_stopped():
    async def scenario(cluster):
        async with cluster.connect() as client, cluster.connect() as other:
            agent = client.agent("plain")

            async def statuses():
                doing = await doing_of(other.agent("plain"))
                return doing.status, [run.status for run in doing.runs]

            await agent.run(plain, 1)
            await agent.run(plain, 1)
            assert await statuses() == ("idle", ["done", "done"])
            with pytest.raises(ValueError, match="negative"):
                await agent.run(plain, 1, -1)
            assert await statuses() == ("failed", ["failed", "done", "done"])
            failed = (await doing_of(agent)).runs[0]
            error = await runs.read_outcome(agent, failed.error_seq, await read_head(agent))
            assert error.text == "ValueError: negative"
            assert (failed.title, [lane.status for lane in await lanes_of(agent, failed)]) == (
                "Plain run: work",
                ["done", "failed"],
            )

            task = asyncio.create_task(agent.run(plain, 5, 6, 600))
            await asyncio.sleep(3)
            assert await statuses() == ("running", ["running", "failed", "done", "done"])
            async with other.agent("plain").pause():
                assert await statuses() == ("paused", ["paused", "failed", "done", "done"])
            await asyncio.sleep(20)
            lanes = await lanes_of(agent, (await doing_of(agent)).runs[0])
            assert [lane.status for lane in lanes] == ["done", "done", "running"]
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
            assert await statuses() == ("stopped", ["stopped", "failed", "done", "done"])

    simulate(scenario)


def test_steps_with_their_own_names_go_to_their_run_or_to_an_entry_of_their_own():
    async def paying(agent):
        await work(1)
        await agent.steps.begin("pay-1")
        await work(2)

    async def scenario(cluster):
        async with cluster.connect() as client:
            agent = client.agent("a")
            await agent.run(paying)
            await asyncio.sleep(1)
            await agent.steps.begin("pay-2")
            doing = await doing_of(agent)
            assert [[step.name for step in run.named] for run in doing.runs] == [["pay-2"], ["pay-1"]]
            assert (doing.status, doing.runs[0].key) == ("stopped", runs.OTHER_STEPS)
            assert [lane.status for lane in await lanes_of(agent, doing.runs[0])] == ["outcome unknown"]

    simulate(scenario)


def test_the_run_in_progress_is_found_behind_a_long_queue_and_only_its_newest_steps_are_shown(monkeypatch):
    monkeypatch.setattr(limits, "AGENT_RUNS", 2)
    monkeypatch.setattr(limits, "RUN_STEPS", 2)

    async def scenario(cluster):
        async with cluster.connect() as client, client.worker(job, grace_s=0):
            agent = client.agent("a")
            for number in range(4):
                await agent.start(job, 1, 2, 3, 600, id=f"r{number}")
            await asyncio.sleep(10)
            doing = await doing_of(agent)
            run = runs.current(doing.runs)
            assert (doing.status, doing.has_more, run.key) == ("running", True, "r0")
            assert (await runs.read_steps(agent, run)).left_out == 2
            assert [lane.status for lane in await lanes_of(agent, run)] == ["done", "running"]

    simulate(scenario)


def test_searches_and_the_backlog_keep_to_their_filters_and_to_the_readable_agents():
    async def scenario(cluster):
        async with cluster.connect() as client:
            async with client.worker(job):
                with pytest.raises(ValueError, match="negative"):
                    await (await client.agent("a").start(job, -1, note="x", id="bad")).result()
            details = await read_details(client, "a", "bad")
            assert (details.arguments, details.error) == ('-1, note="x"', "ValueError: negative")
            assert "raise ValueError" in details.traceback
            await client.agent("a").start("later", at=timedelta(days=1))
            assert runs.current((await doing_of(client.agent("a"))).runs).key == "bad"

            await client.agent("b/1").start("lonely")
            await client.agent("c").start("lonely")
            await asyncio.sleep(10)
            for patterns, ready in ((["*"], [2]), (["b/*", "c"], [2]), (["b/1"], [1]), (["a", "b"], [])):
                assert [each.ready for each in (await read_backlog(client, patterns)).backlogs] == ready

            search = RunSearch(client)
            for filters, patterns, agents in (
                (Filters(), ["a", "b/*"], ["b/1", "a", "a"]),
                (Filters(status="ready"), ["*"], ["c", "b/1"]),
                (Filters(prefix="b"), ["a", "b/*"], ["b/1"]),
                (Filters(agent="c"), ["b/*"], []),
                (Filters(error="negative", since="1h"), ["*"], ["a"]),
                (Filters(error="other"), ["*"], []),
                (Filters(since="5s"), ["*"], []),
                (Filters(until="5s", workflow="later"), ["*"], ["a"]),
            ):
                assert [run.agent for run in (await search.find(filters, patterns)).runs] == agents, filters

    simulate(scenario)


def test_errors_that_differ_only_in_numbers_and_ids_are_of_one_kind():
    assert kind_of("S3Error: request req_8f-ab took 12 s\nmore") == "S3Error: request # took # s"
    assert kind_of("APIError: Error code: 429 for order 401") == "APIError: Error code: 429 for order #"
    assert kind_of("Busy: used 1,200, wait 1.2s.") == kind_of("Busy: used 900, wait 340ms.")
    assert kind_of("OSError: \ndisk full\nmore") == "OSError: disk full"
    assert kind_of("KeyError: 'a'") != kind_of("KeyError: 'b'")


def test_output_drops_the_text_of_a_repeated_step():
    output = Output()

    def add(kind, step, value=b""):
        output.add(workflow_pb2.OutputEvent(kind=f"OUTPUT_KIND_{kind}", step=step, attempt=1, value=value))
        return output.text

    add("VALUE", "a", b'"one"'), add("VALUE", "b", b"[2]"), add("USAGE", "a", b'{"n": 1}')
    assert add("VALUE", "a", b'"!"') == "one\n\n[2]\n\n!"
    assert add("RESET", "a") == "[2]"
    add("USAGE", "a", b'{"n": 2}')
    assert (add("VALUE", "a", b'"0123456789ab"'), output.usage) == ("[2]\n\n0123456789ab", {"a": {"n": 3}})


@pytest.mark.parametrize(("steps", "shown"), [("aba", "1 2 3"), ("abab", "13 24"), ("abcbca", "1 24 35 6")])
def test_output_keeps_its_order_unless_steps_take_turns(steps, shown):
    output = Output()
    for number, step in enumerate(steps, 1):
        output.add(workflow_pb2.OutputEvent(kind="OUTPUT_KIND_VALUE", step=step, attempt=1, value=b'"%d"' % number))
    assert output.text.split() == shown.split()


def test_output_keeps_the_text_of_a_workflow_around_that_of_its_step():
    output = Output()
    for step, attempt, value in [("x", 0, b'"hello"'), ("a", 1, b'"one"'), ("y", 0, b'"bye"'), ("z", 0, b'"!"')]:
        output.add(workflow_pb2.OutputEvent(kind="OUTPUT_KIND_VALUE", step=step, attempt=attempt, value=value))
    assert output.text == "hello\n\none\n\nbye!"


def test_a_list_of_messages_is_a_conversation_whose_tool_calls_stay_together():
    messages = [
        {"role": "user", "content": "Hi"},
        {"role": "assistant", "content": None, "tool_calls": [{"function": {"name": "f", "arguments": "{}"}}, 7]},
        {"role": "tool", "content": "ok"},
        {"role": "assistant", "content": [{"type": "text", "text": "Done"}]},
    ]
    groups = groups_of(plain_conversation({"messages": messages}).messages)
    assert [[each.text for each in group] for group in groups] == [["Hi"], ["{}", "7", "ok"], ["Done"]]
    assert [plain_conversation(each) for each in ({"messages": ["Hi"]}, {"messages": []}, {}, 3)] == [None] * 4


@pytest.mark.parametrize(
    ("grant", "allowed"),
    [
        ({"namespace": "crm"}, True),
        ({"namespace": "c*", "agents": ["{me}/*"]}, True),
        ({"namespace": "crm", "agents": ["ann/mail"]}, True),
        ({"namespace": "crm", "agents": ["ann"]}, False),
        ({"namespace": "crm", "contexts": ["*"]}, False),
        ({"namespace": "cr"}, False),
        ({"namespace": "crm", "may": ["read"]}, False),
    ],
)
def test_rights_follow_the_grants(grant, allowed):
    def may(mode):
        caller = Caller("ann", "", (), None, mode, is_admin=False, grants=({"may": ["write"]} | grant,))
        return rights.may(caller, "write", "crm", "ann/mail")

    assert (may("enforce"), may("log")) == (allowed, True)


def test_durations_and_amounts_are_short():
    shown = [formats.duration(each) for each in (-3, 40, 2500, 200_000, 90_000_000)]
    assert shown == ["0 ms", "40 ms", "2.5 s", "3 min 20 s", "1 d 1 h"]
    assert formats.usage({"tokens": 12400.0, "dollars": 0.1 + 0.2}) == "12,400 tokens, 0.3 dollars"
