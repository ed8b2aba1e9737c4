"""Runs on the agent's page and in the overview, in a browser."""

import asyncio

import pytest
from playwright.sync_api import expect

import tallystick
from tallystick._warnings import WarningCode
from tallystick.runs.scope import CURRENT
from tallystick_node.console.paths import agent_path, overview_path
from tests.console import demo_runs
from tests.console.harness import HOSTILE, HOSTILE_SHOWN, on_thread
from tests.console.test_actions import begin, button, finish
from tests.wait import until_sync


def region(page, name):
    return page.get_by_role("region", name=name, exact=True)


def status_of(page):
    return page.get_by_role("status", name="Status")


def test_the_page_opens_with_what_the_agent_does_why_it_waits_and_what_it_cost(tab, client, endpoints):
    async def write():
        async with tallystick.connect(endpoints, namespace=client.namespace, previews=True) as own:
            await demo_runs.write(own)

    on_thread(lambda: asyncio.run(write()))
    page = tab.open(agent_path(client.namespace, demo_runs.AGENT))
    run, chat = region(page, "Run"), region(page, "State")
    expect(status_of(page)).to_have_text("waiting")
    expect(run).to_contain_text(f'It waits for a person to answer "{demo_runs.QUESTION}"')
    expect(run.locator(".ts-figures")).to_contain_text("0.0172dollars")
    expect(run.get_by_role("listitem").first).to_contain_text("0.0042 dollars")
    expect(run).to_contain_text("(order=5531)")
    expect(run.get_by_role("log")).to_contain_text("approve a full refund.")
    one, other = (
        run.get_by_role("listitem").filter(has_text=name).locator(".ts-bar").bounding_box()
        for name in ("find_order", "read_policy")
    )
    assert one["x"] < other["x"] + other["width"] and other["x"] < one["x"] + one["width"] and other["width"] > 4
    expect(chat.get_by_text("box dented")).to_be_hidden()
    tab.screenshots("runs")
    chat.get_by_text("3 tool calls: find_order, track_parcel, read_policy").click()
    expect(chat.get_by_text("box dented")).to_be_visible()

    page.get_by_role("tab", name="Log").click()
    expect(page.locator(".ts-timeline").get_by_text("Steps", exact=True)).to_be_visible()
    expect(page.locator(".ts-timeline").get_by_text("Checkpoints")).to_have_count(0)
    page.get_by_role("tab", name="Runs").click()
    run.get_by_role("link", name="support/ann/photo").click()
    expect(run).to_contain_text('Result"The photo shows a broken leg')
    run.get_by_role("link", name="child of support/ann").click()
    expect(status_of(page)).to_have_text("waiting")  # The page of the child has a list of runs too.
    region(page, "Runs").get_by_role("link").last.click()
    expect(run).to_contain_text("run turn-1")


def test_a_tag_of_a_run_leads_to_all_runs_that_have_it(tab, client):
    for name, customer in (("first", "Acme's Inc"), ("second", "Acme's Inc"), ("other", "Initech")):
        client.agent(name).start(tallystick.workflow_named("later", tags={"customer": customer}, priority=2))
    page = tab.open(agent_path(client.namespace, "first"))
    expect(region(page, "Run")).to_contain_text("priority 2")
    region(page, "Run").get_by_role("link", name="customer=Acme's Inc").click()
    agents = region(page, "Matching runs").get_by_role("link").filter(has_not_text="=")
    expect(agents).to_have_text(["second", "first"])
    page.get_by_label("Tags").fill("customer=Initech")
    expect(agents).to_have_text(["other"])
    page.get_by_label("Tags").fill("customer")
    expect(region(page, "Matching runs")).to_contain_text("Write each tag once")


@tallystick.step(attempts=1)
def check(message, is_broken):
    if is_broken:
        raise ValueError(message)


@tallystick.workflow
def echo(agent, first):
    tallystick.emit(first)
    while True:
        message = agent.receive()
        tallystick.emit(message)
        check(message, message == HOSTILE)


def test_output_appears_as_it_is_written_and_a_run_gets_a_message_is_retried_and_cancelled(tab, client):
    agent = client.agent("echo")
    handle = agent.start(echo, HOSTILE)
    page = tab.open(agent_path(client.namespace, "echo"))
    run = region(page, "Run")
    expect(status_of(page)).to_have_text("queued")
    with client.worker(echo):
        expect(run.get_by_role("log")).to_have_text(HOSTILE_SHOWN)
        expect(run.locator(".ts-top .ts-tag")).to_have_text("waiting")  # Each new status draws the buttons again.
        dialog = begin(page, "Send a message")
        dialog.get_by_role("textbox").fill("Hello")
        finish(dialog, "Send")
        expect(run.get_by_role("log")).to_contain_text("Hello")
        agent.send(HOSTILE)
        expect(run.locator(".ts-why")).to_contain_text(f"ValueError: {HOSTILE_SHOWN}")
    expect(status_of(page)).to_have_text("failed")
    expect(page.locator(".ts-page img")).to_have_count(0)
    tab.screenshots("runs-failed")
    finish(begin(page, "Retry"), "Retry")
    expect(status_of(page)).to_have_text("queued")
    dialog = begin(page, "Cancel run")
    dialog.get_by_role("radio", name="End it at once").click()
    finish(dialog, "Cancel the run")
    expect(run).to_contain_text("It was cancelled.")
    expect(button(page, "Cancel run")).to_have_count(0)
    assert (handle.info().retries, handle.status()) == (1, "cancelled")


@tallystick.step(name="release_room")
def release_room(*, effect_key):
    pass


@tallystick.workflow
def undoes(agent):
    try:
        check("no van is free", is_broken=True)
    finally:
        release_room()


def test_the_dialog_names_a_cleanup_before_the_run_is_retried(tab, client):
    with pytest.raises(ValueError, match="no van"):
        client.agent("saga").run(undoes)
    page = tab.open(agent_path(client.namespace, "saga"))
    expect(begin(page, "Retry")).to_contain_text("has called release_room after its error")


@pytest.mark.long
def test_the_overview_leads_to_failed_runs_and_names_schedules_and_missing_workers(tab, client):
    client.agent("waits").start("lonely")
    client.agent("reporter").schedule("morning", "report", cron="0 7 1 1 *")
    client.agent("broken").send(HOSTILE)
    with client.worker(echo), pytest.raises(ValueError, match="img"):
        client.agent("broken").start(echo, "").result()
    page = tab.open(overview_path(client.namespace))
    expect(region(page, "Backlog")).to_contain_text("No worker takes this.")
    expect(region(page, "Schedules")).to_contain_text("morning: 0 7 1 1 * (UTC)")
    tab.screenshots("overview-runs")
    page.get_by_role("link", name=f"ValueError: {HOSTILE_SHOWN}").click()
    region(page, "Matching runs").get_by_role("link", name="broken").click()
    expect(button(page, "Retry")).to_be_visible()


def test_plain_runs_and_steps_without_a_result_are_shown_at_once(tab, demo):
    page = tab.open(agent_path(demo, "support/triage"))
    expect(status_of(page)).to_have_text("running")
    expect(region(page, "Run").get_by_role("listitem")).to_contain_text([f"ticket-88{n}" for n in (1, 2, 4, 5)])
    tab.screenshots("runs-plain")
    tab.open(agent_path(demo, "billing/invoices"))
    expect(status_of(page)).to_have_text("stoppedA step's outcome is unknown.")
    expect(button(region(page, "Run"), "Settle pay-1043")).to_be_visible()
    tab.screenshots("runs-stopped")


prompts = []


@tallystick.step
def pay_with(note, *, effect_key):
    return note


@tallystick.workflow
def reworded(agent):
    CURRENT.get().run.warn("mind the note", code=WarningCode.WORKER_KEPT)
    return [pay_with(prompts[-1]), agent.receive()]


def test_a_run_shows_its_warning_and_a_person_decides_about_its_hold(tab, client):
    agent = client.agent("reworded")
    handle = agent.start(reworded)
    prompts.append("first")
    with client.worker(reworded):
        until_sync(lambda: handle.status() == "waiting")
        prompts.append("second")
        agent.send(1)
        page = tab.open(agent_path(client.namespace, agent.name))
        expect(region(page, "Run")).to_contain_text("It is held")
        expect(region(page, "Run")).to_contain_text("Warning: mind the note")
        page.get_by_role("button", name="Answer reworded").click()
        until_sync(lambda: handle.info().divergence)
        expect(page.get_by_role("dialog")).to_contain_text(handle.info().divergence.remedy)
        page.get_by_role("radio", name="Keep").click()
        button(page, "Decide").click()
        assert handle.result(timeout_s=60) == ["first", 1]


REPLIES = []


@tallystick.model_call(identified_by=())
def advise(messages, system, model):
    return REPLIES.pop(0)


@tallystick.workflow
def advice(agent, question):
    return advise([{"role": "user", "content": question}], "Be brief.", "small")


def test_a_request_is_shown_as_a_conversation_and_tried_again_beside_its_original(tab, client):
    REPLIES[:] = ["No refund.", "A full refund."]
    with client.worker(advice, version="v7"):
        client.agent("advisor").start(advice, HOSTILE).result()
        page = tab.open(agent_path(client.namespace, "advisor"))
        expect(region(page, "Run").locator(".ts-figures")).to_contain_text("v7version")
        dialog = begin(page, "Request")
        expect(dialog.locator(".ts-mine")).to_contain_text(HOSTILE_SHOWN)
        dialog.locator("summary", has_text="System").click()
        for words in ("Be brief.", "small", "No refund."):
            expect(dialog.get_by_text(words)).to_be_visible()
        tab.screenshots("request")
        dialog.get_by_role("textbox", name="New agent for the trial").fill("trial/advisor")
        finish(dialog, "Try again from here")
        expect(region(page, "Trial")).to_contain_text("A full refund.")
    expect(region(page, "Trial")).to_contain_text("differs")
    expect(region(page, "Original")).to_contain_text("No refund.")
    expect(page.locator(".ts-page img")).to_have_count(0)
    tab.screenshots("trial")
    region(page, "Original").get_by_role("link").click()
    expect(button(page, "Request")).to_be_visible()
