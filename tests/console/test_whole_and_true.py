"""Nothing is cut without a way to the rest, and what is shown is true. Each test has many points, to save time."""

import asyncio
import re
import subprocess
import sys

import msgpack
import pytest
from playwright.sync_api import expect

import tallystick
from tallystick import ops
from tallystick._model.thread_names import THREADS, prefix_of_thread
from tallystick_node.console.paths import agent_path, overview_path, runs_path
from tests.console.harness import on_thread
from tests.console.test_actions import begin
from tests.console.test_runs_page import region, status_of
from tests.wait import until_sync

REPLY = "Begin " + "of a long reply, " * 200 + "and its end."
NATURAL = "a\tb\xa0c \U0001f469\u200d\U0001f4bb \u0645\u06cc\u200c\u0631\u0648\u0645"
CLOCK = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d"


def show_all(part):
    part.get_by_role("button", name="Show all").click()


def test_long_replies_lists_and_differences_lead_to_their_ends(tab, client):
    agent = client.agent("long")
    call = {"role": "assistant", "tool_calls": [{"name": "find", "args": "the order"}]}
    messages = [{"role": "user", "parts": [{"text": NATURAL}]}, {"role": "model", "text": REPLY}, call]
    first = {f"k{number:03}": 0 for number in range(120)}
    agent.append(ops.replace({"about": REPLY, "items": [], "keys": first, "messages": messages, "zone": "old"}))
    changed = REPLY.replace("Begin", "Start").replace("its end", "the finish")
    agent.append(
        ops.set("/about", changed),
        ops.set("/items", [f"item-{number}" for number in range(1500)]),
        ops.set("/zone", "new"),
    )
    page = tab.open(agent_path(client.namespace, "long"))
    state = region(page, "State")
    chat = state.locator(".ts-chat:visible")
    expect(chat).to_contain_text("of a long reply")
    assert NATURAL in chat.text_content() and "its end" not in chat.text_content()
    tab.screenshots("long-chat")
    show_all(chat)
    chat.get_by_text("1 tool call: find").click()
    agent.append(ops.append("/messages", {"role": "tool", "content": "It is on its way."}))
    expect(chat.get_by_text("It is on its way.")).to_be_visible()
    expect(chat).to_contain_text(REPLY)

    state.get_by_text("Stored state").click()
    for words in ("about:", "items:", "items 1,450 to 1,499"):
        state.get_by_text(words).first.click()
    expect(state).to_contain_text("item-1499")
    expect(state).to_contain_text(changed)

    agent.append(ops.set("/keys", dict.fromkeys(first, 1)))
    point = region(tab.open(agent_path(client.namespace, "long", seq=2, base=1)), "Selected point")
    difference = point.locator(".ts-difference")
    expect(difference.locator(".ts-added").first).to_have_text(re.compile(r"Start of.*unchanged.*the finish"))
    expect(difference.locator(".ts-added").last).to_have_text('+ "new"')
    difference.get_by_label("Pages of the changes of /items").get_by_text("150").click()
    expect(difference).to_contain_text("item-1499")
    tab.screenshots("long-difference")
    dialog = begin(page, "Roll back")
    dialog.get_by_label("Pages of the difference").get_by_text("2", exact=True).click()
    expect(dialog).to_contain_text("/keys/k119")
    page.keyboard.press("Escape")


@tallystick.step(name="emits_inside")
def emits_inside():
    tallystick.emit("2")


@tallystick.step(name="emits_around")
def emits_around():
    tallystick.emit("1")
    emits_inside()
    tallystick.emit("3")
    return REPLY


def raise_cause():
    raise KeyError("the port")


def raise_member():
    try:
        raise_cause()
    except KeyError as error:
        raise ConnectionError("no route") from error


@tallystick.workflow
def talks_and_fails(agent):
    emits_around()
    tallystick.emit("x" * 11_000)
    tallystick.emit({"text": "y" * 300, "last": "key"})
    try:
        raise_member()
    except ConnectionError as error:
        raise ExceptionGroup("calls failed", [error]) from OSError("the line is down")


def test_output_results_and_tracebacks_are_whole_and_in_order(tab, client, endpoints):
    with client.worker(talks_and_fails), pytest.raises(ExceptionGroup):
        client.agent("talks").start(talks_and_fails, id="r").result()
    run = region(tab.open(agent_path(client.namespace, "talks")), "Run")
    output = run.get_by_role("log")
    expect(output).to_contain_text('"last": "key"}')
    show_all(output)
    expect(output).to_have_text(re.compile(r"^1\s+2\s+3\s+x{11000}\{"))
    lane = run.get_by_role("listitem").filter(has_text="emits_around")
    tab.screenshots("long-run")
    for count in (1, 0):
        lane.get_by_text("emits_around").click()
        expect(lane.locator("details[open]")).to_have_count(count)
    lane.locator("summary").click()
    show_all(lane)
    expect(lane.get_by_text("and its end.")).to_be_visible()
    assert lane.locator("details").get_attribute("open") is not None

    command = sys.executable, "-m", "tallystick_node.cli", "run", "show", "talks", "r", "-n", client.namespace
    printed = subprocess.run([*command, "-e", endpoints], capture_output=True, text=True, check=True).stdout
    for words in ("in talks_and_fails", "in raise_member", "in raise_cause", "OSError: the line is down"):
        expect(run.locator(".ts-why")).to_contain_text(words)
        assert words in printed


@tallystick.workflow
def fails_with(agent, message):
    raise ValueError(message)


def test_a_group_of_failures_links_to_its_own_runs(tab, client):
    with client.worker(fails_with):
        for number, detail in enumerate(["", "", ": certificate has expired"]):
            with pytest.raises(ValueError, match="Connection"):
                client.agent(f"a{number}").start(fails_with, f"Connection failed{detail}").result()
    page = tab.open(runs_path(client.namespace))
    page.get_by_role("link", name="ValueError: Connection failed", exact=True).click()
    expect(region(page, "Matching runs")).to_contain_text("The filters select 2 runs.")
    tab.screenshots("runs-group")


@tallystick.step(name="works_for_long")
async def works_for_long():
    await tallystick.emit("begun")
    await asyncio.sleep(600)


@tallystick.workflow
async def is_cut_off(agent):
    await works_for_long()


@tallystick.workflow
async def asks_twice(agent, fails):
    try:
        await agent.ask("Soon?", timeout_s=0.05)
    except TimeoutError:
        if fails:
            raise
    await agent.ask("Later?", timeout_s=3600, id="later")


@pytest.mark.long
def test_cancels_and_deadlines_are_shown(tab, client, endpoints):
    async def write():
        async with tallystick.connect(endpoints, namespace=client.namespace) as own, own.worker(is_cut_off, asks_twice):
            await own.agent("asks").start(asks_twice, fails=False, id="r")
            await own.agent("failed").start(asks_twice, fails=True, id="r")
            cut = await own.agent("cut").start(is_cut_off, id="r")
            await anext(aiter(cut.output()))
            await cut.cancel()
            wanted = {"asks": ("waiting", ("later",)), "failed": ("failed", ()), "cut": ("cancelled", ())}
            async with asyncio.timeout(60):
                while {run.agent: (run.status, run.questions) async for run in own.runs()} != wanted:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)

    on_thread(lambda: asyncio.run(write()))
    page = tab.open(overview_path(client.namespace))
    questions = region(page, "Open questions")
    expect(questions.get_by_role("listitem").filter(has_text="failed")).to_contain_text("Its run has failed")
    tab.open(agent_path(client.namespace, "asks"))
    expect(questions.get_by_role("listitem")).to_contain_text([re.compile(f"Soon.*expired at {CLOCK}"), "Answer by"])
    client.agent("asks").get_run("r").cancel()
    expect(status_of(page)).to_have_text("cancelling")
    expect(region(page, "Run")).to_contain_text("Its cancel waits for a worker")
    expect(questions.get_by_role("listitem").last).to_contain_text("Its run is being cancelled.")
    tab.screenshots("runs-cancelling")
    tab.open(agent_path(client.namespace, "cut"))
    expect(region(page, "Run").locator(".ts-took")).to_have_text(re.compile(r"\d m?s$"))


notes = []


@tallystick.step(name="pay_noted")
def pay_noted(note, *, effect_key):
    return note


@tallystick.workflow
def pays_once(agent):
    return [pay_noted(notes[-1]), agent.receive()]


def test_a_held_run_is_held_on_its_page_and_a_kept_step_is_shown_once(tab, client):
    agent = client.agent("pays")
    handle = agent.start(pays_once)
    notes.append("first")
    with client.worker(pays_once):
        until_sync(lambda: handle.status() == "waiting")
        notes.append("second")
        agent.send(1)
        until_sync(lambda: handle.info().is_held)
        page = tab.open(agent_path(client.namespace, "pays"))
        expect(status_of(page)).to_have_text("held")
        expect(region(page, "Run").locator(".ts-top .ts-tag")).to_have_text("held")
        handle.resolve("keep")
        handle.result(timeout_s=60)
    expect(region(page, "Run")).to_contain_text('Result["first", 1]')
    expect(region(page, "Run").get_by_role("listitem").filter(has_text="pay_noted")).to_have_count(1)


def blob(value):
    return b"msgpack\0" + msgpack.packb(value)


@tallystick.step(name="graph.begin")
def begin_turn():
    return ["chat 7", "", ""]


def takes_turn(agent):
    begin_turn()


@pytest.mark.long
def test_the_agent_of_a_graph_shows_its_thread_whose_difference_is_readable(tab, client):
    """It writes the stored form itself, since this environment has no LangGraph."""
    thread = client.agent(prefix_of_thread(THREADS, "chat 7") + "graph")
    checkpoint = {"id": "1", "channels": [["messages", True]], "record": [blob({"channel_versions": {}})]}
    messages = [blob({"type": "human", "content": "Where is it?"})]
    thread.append(ops.replace({"token": {}, "thread": "t", "checkpoint": checkpoint, "values": {"messages": messages}}))
    client.agent("chat").run(takes_turn)
    page = tab.open(agent_path(client.namespace, "chat"))
    state = region(page, "State")
    expect(state).to_contain_text("Where is it?")
    thread.append(ops.append("/values/messages", blob({"type": "ai", "content": "On its way."})))
    expect(state).to_contain_text("On its way.")
    expect(state.get_by_role("heading")).to_have_text(["Conversation of LangGraph"])
    tab.open(agent_path(client.namespace, thread.name, show="difference"))
    expect(page.locator(".ts-added")).to_have_text('+ {"type": "ai", "content": "On its way."}')
