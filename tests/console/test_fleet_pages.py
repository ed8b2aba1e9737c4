"""The top of the overview and the page of runs, in a browser."""

import re

import pytest
from playwright.sync_api import expect

import tallystick
from tallystick._model.question_names import id_of_hold
from tallystick_node.console.paths import overview_path, runs_path
from tests.console.harness import HOSTILE, Console, Tab
from tests.console.test_actions import button
from tests.console.test_runs_page import region
from tests.wait import until_sync


@tallystick.workflow
def complain(agent, message):
    tallystick.usage(dollars=0.25)
    raise ValueError(message)


@pytest.fixture
def failed(client):
    """Three failed runs in two groups, and no worker."""
    messages = {"a": "order 17 is late", "b": "order 204 is late", "c": "no such customer"}
    with client.worker(complain):
        for name, message in messages.items():
            with pytest.raises(ValueError, match=message):
                client.agent(name).start(complain, message).result()


def tile(page, name):
    return page.get_by_role("navigation", name="Summary").get_by_role("link", name=re.compile(f"^{name}"))


def test_the_overview_leads_to_the_failures_of_the_last_hour_and_a_button_retries_one_group(tab, client, failed):
    page = tab.open(overview_path(client.namespace))
    expect(region(page, "Usage in the last 24 hours")).to_contain_text("complain0.75 dollars")
    expect(tile(page, "Failed")).to_contain_text("Failed3in")
    tile(page, "Failed").click()
    groups = region(page, "Failures by error")
    expect(groups.get_by_role("listitem")).to_contain_text(["2ValueError: order 204", "1ValueError: no such"])
    page.get_by_label("Since").fill("1h")
    expect(page).to_have_url(re.compile("status=failed&since=1h"))
    expect(groups.get_by_role("link").first).to_have_attribute("href", re.compile("since=1h"))
    button(groups, "Retry 2").click()
    button(page.get_by_role("dialog", name="Retry 2 failed runs?"), "Retry").click()
    expect(region(page, "Matching runs").get_by_role("link")).to_have_text(["c"])
    assert {run.agent: run.status for run in client.runs()} == {"a": "queued", "b": "queued", "c": "failed"}


@pytest.mark.long
def test_a_retry_names_the_runs_that_it_had_to_skip(tab, client, failed):
    page = tab.open(runs_path(client.namespace))
    button(page, "Retry all 3").click()
    dialog = page.get_by_role("dialog", name="Retry 3 failed runs?")
    expect(dialog).to_be_visible()
    client.agent("a").delete()
    button(dialog, "Retry").click()
    expect(dialog.get_by_role("alert")).to_contain_text(re.compile("Queued 2 runs again.* of a was skipped"))
    button(dialog, "Close").click()
    tab.open(overview_path(client.namespace))
    expect(tile(page, "Backlog")).to_contain_text("Backlog2the oldest")
    tile(page, "Backlog").click()
    expect(region(page, "Matching runs").get_by_role("link")).to_have_text(["c", "b"])


@pytest.mark.long
def test_tiles_lead_to_the_workers_and_questions_on_a_phone(tab, client, failed):
    with client.worker(complain, concurrency=3):
        page = tab.open(overview_path(client.namespace))
        page.set_viewport_size({"width": 400, "height": 500})
        for words in ("0 of 3 runs", "Retry all", "Children count", "No run waits"):
            expect(page.get_by_text(words)).to_be_visible()
        for name, card in (("Workers", "Workers"), ("Questions", "Open questions")):
            tile(page, name).click()
            expect(region(page, card)).to_be_in_viewport(ratio=0.9)
            expect(page.get_by_role("heading", level=1)).to_have_text(client.namespace)


@pytest.mark.long
def test_a_read_only_page_has_no_retry_and_explains_bad_filters(browser, endpoints, client, failed):
    with Console(endpoints, "--read-only") as console, Tab(browser, console) as tab:
        page = tab.open(runs_path(client.namespace))
        page.get_by_role("link", name="order 204").click()
        expect(region(page, "Matching runs").get_by_role("link")).to_have_text(["b", "a"])
        expect(page.get_by_role("button", name="Retry")).to_have_count(0)
        for name, words in {"since": "is not a time", "status": "A status is one of", "prefix": "0 runs"}.items():
            expect(tab.open(runs_path(client.namespace, **{name: HOSTILE})).get_by_text(words)).to_be_visible()
        assert "Traceback" not in console.errors()


@tallystick.workflow
def shrug(agent):
    with pytest.raises(ValueError, match="handled"):
        agent.client.agent("child").start(complain, "handled").result()


@pytest.mark.long
def test_a_retry_leaves_out_a_child_whose_error_was_handled(tab, client, failed):
    with client.worker(complain), client.worker(shrug):
        client.agent("parent").start(shrug).result()
        page = tab.open(overview_path(client.namespace))
        expect(tile(page, "Workers")).to_contain_text("in 1 process")
    button(page, "Retry all 4").click()
    button(page.get_by_role("dialog"), "Retry").click()
    expect(page.get_by_text("Queued 3 runs again.")).to_be_visible()
    assert [run.agent for run in client.runs(status="failed")] == ["child"]
    tile(page, "Backlog").click()
    expect(region(page, "Matching runs")).to_contain_text("also counts due schedules")


@pytest.mark.long
def test_the_decisions_about_held_runs_neither_count_as_questions_nor_hide_them(tab, client, failed):
    for question_id in (*(id_of_hold("a" * 32, str(number)) for number in range(12)), "real"):
        with pytest.raises(TimeoutError):
            client.agent("a").ask("Sure?", id=question_id, timeout_s=0)
    page = tab.open(overview_path(client.namespace))
    expect(tile(page, "Questions")).to_contain_text("Questions1the oldest")
    expect(region(page, "Open questions").get_by_text("Sure?")).to_have_count(11)


@pytest.mark.long
def test_a_retry_continues_after_its_page_was_left(tab, client):
    with client.worker(complain):
        for number in range(200):
            client.agent(f"a{number}").start(complain, "late")
        until_sync(lambda: len(list(client.runs(status="failed"))) == 200)
    page = tab.open(overview_path(client.namespace))
    tile(page, "Failed").click()
    button(region(page, "Failures by error"), "Retry 200").click()
    button(page.get_by_role("dialog"), "Retry").click()
    page.go_back()
    until_sync(lambda: not list(client.runs(status="failed")))
