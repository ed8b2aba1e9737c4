"""The dialogs do what they say: forms, holds, late actions, a lost leader and access rules."""

from __future__ import annotations

import datetime
import enum
import re
import threading
from concurrent.futures import ThreadPoolExecutor

import pydantic
import pytest
from playwright.sync_api import expect

import tallystick
from tallystick import ops
from tallystick_node.console import paths
from tests.console.harness import DEADLINE_S, Console, Tab
from tests.console.test_actions import begin, button, continues, finish, guarded, show, written  # noqa: F401
from tests.console.test_runs_page import region, status_of
from tests.wait import until_sync


class Room(enum.Enum):
    SINGLE = "single"
    DOUBLE = "double"


class Booking(pydantic.BaseModel):
    day: datetime.date
    at: datetime.time
    room: Room
    guests: int | None
    is_paid: bool
    note: str = "none"


@tallystick.workflow
def books(agent):
    return [agent.ask("Which day?", response_schema=Booking), agent.ask("Why?", response_schema=str)]


def refuses(dialog, label, words):
    button(dialog, label).click()
    expect(dialog.get_by_role("alert")).to_contain_text(words)


def test_a_typed_question_has_a_form_and_no_key_loses_or_sends_text_by_mistake(tab, client):
    agent = client.agent("guest")
    handle = agent.start(books)
    with client.worker(books):
        dialog = begin(page := show(tab, agent), "Answer guest")
        dialog.get_by_role("textbox", name="day").fill("31.01.2027")
        dialog.get_by_role("textbox", name="at, such as").fill("14:00")
        page.keyboard.press("Escape")
        button(dialog, "Keep editing").click()
        refuses(dialog, "Send answer", "a value for room")
        for choice in ("double", "No"):
            dialog.get_by_role("radio", name=choice).click()
        refuses(dialog, "Send answer", "at /day")
        tab.screenshots("answer-form")
        dialog.get_by_role("textbox", name="day").fill("2027-01-31")
        finish(dialog, "Send answer")
        expect(page.get_by_text("Why?").first).to_be_visible()
        refuses(begin(page, "Answer guest"), "Send answer", "is empty")
        finish(dialog, "Send answer")
        booking = {"day": "2027-01-31", "at": "14:00", "room": "double", "guests": None, "is_paid": False}
        assert handle.result(timeout_s=DEADLINE_S) == [booking, ""]

    begin(page, "Edit state").get_by_role("textbox").fill('{"typed": 1}')
    page.keyboard.press("Escape")
    finish(dialog, "Discard")
    name = begin(page, "Fork").get_by_role("textbox")
    name.fill("trial")
    name.press("Enter")
    page.wait_for_url("**branch=trial*")


@pytest.mark.long
def test_an_edit_and_a_rollback_let_a_program_without_a_lease_continue(tab, client):
    agent, done = client.agent("appender"), threading.Event()
    agent.save({"limit": 1})

    def append():
        while not done.wait(0.5):
            agent.append(ops.set("/same", 0))

    agent.append(ops.set("/same", 0))
    with ThreadPoolExecutor(1) as pool:
        program = pool.submit(append)
        try:
            dialog = begin(page := show(tab, agent, seq=2), "Edit state")
            dialog.get_by_role("textbox").fill('{"limit": 7, "same": 0}')
            button(dialog, "Review changes").click()
            finish(dialog, "Save")
            finish(begin(page, "Roll back"), "Roll back")
            continues(agent)
        finally:
            done.set()
    program.result()
    assert (len(written(agent)), agent.get_state()["limit"], agent.describe_lease().epoch) == (2, 1, 0)


@tallystick.workflow
def waits_for_word(agent):
    if agent.receive() == "fail":
        raise ConnectionError("no route")


@tallystick.workflow
def asks_again(agent):
    try:
        agent.ask("Soon?", timeout_s=0.05)
    except TimeoutError:
        agent.ask("Later?", timeout_s=3600)


@pytest.mark.long
def test_an_action_that_comes_too_late_says_so(tab, client):
    done, failed, asks = (client.agent(name) for name in ("done", "failed", "asks"))
    ending, failing, asking = done.start(waits_for_word), failed.start(waits_for_word), asks.start(asks_again)
    failed.send("fail")
    with client.worker(waits_for_word, asks_again):
        dialog = begin(page := show(tab, done), "Cancel run")
        expect(button(dialog, "Cancel the run")).to_be_visible()
        done.send("end")
        ending.result(timeout_s=DEADLINE_S)
        refuses(dialog, "Cancel the run", "too late")
        finish(dialog, "Close")
        until_sync(lambda: len(list(client.questions())) == 2)
        until_sync(lambda: (failing.status(), asking.status()) == ("failed", "waiting"))

        expect(button(begin(show(tab, failed), "Retry"), "Retry")).to_be_visible()
        failing.retry()
        until_sync(lambda: failing.status() == "failed")
        refuses(dialog, "Retry", "Someone else has retried")
        finish(dialog, "Cancel")

    for since in ("0:00", "00:00", "1h30m"):
        tab.open(paths.runs_path(client.namespace, since=since))
        expect(page.get_by_text("The filters select 3 runs.")).to_be_visible()
    expect(begin(page, "Retry 1")).to_contain_text(re.compile(r"1 with ConnectionError: no route.*failed at \d{4}-"))
    failing.retry()
    refuses(dialog, "Retry", "Queued 0 runs again")
    finish(dialog, "Close")

    rows = region(show(tab, asks), "Open questions").get_by_role("listitem")
    button(rows.filter(has_text="Soon?"), "Answer asks").click()
    expect(dialog.get_by_role("alert")).to_contain_text("expired")
    expect(button(dialog, "Yes")).to_have_count(0)
    finish(dialog, "Close")
    button(rows.filter(has_text="Later?"), "Answer asks").click()
    expect(dialog).to_contain_text("Answer by")
    asking.cancel()
    refuses(dialog, "Yes", "being cancelled")
    assert len(list(client.questions())) == 2


@tallystick.workflow
def asks_briefly(agent):
    return agent.ask("Now?", timeout_s=0.05)


@pytest.mark.long
def test_the_dialog_says_that_a_retry_uses_a_late_answer(tab, client):
    agent = client.agent("late")
    handle = agent.start(asks_briefly)
    with client.worker(asks_briefly):
        until_sync(lambda: handle.status() == "failed")
        dialog = begin(show(tab, agent), "Answer late")
        expect(dialog).to_contain_text(re.compile(r"expired at \d{4}-.*a retry asks again and uses your answer"))
        finish(dialog, "Yes")
        handle.retry()
        assert handle.result(timeout_s=DEADLINE_S) is True


class Letter(pydantic.BaseModel):
    body: str = "Dear Ann,\n\nThanks."
    copies: int = 2
    notify: bool = True
    room: Room = Room.DOUBLE
    sender: str | None = "Bob"
    tags: list[str] = []


@tallystick.workflow
def asks_for_letter(agent):
    return agent.ask("Send it?", response_schema=Letter)


@pytest.mark.long
def test_a_form_shows_the_defaults_and_sends_what_was_changed(tab, client):
    agent = client.agent("clerk")
    handle = agent.start(asks_for_letter)
    with client.worker(asks_for_letter):
        dialog = begin(show(tab, agent), "Answer clerk")
        for name, shown in {"body": Letter().body, "copies": "2", "sender": "Bob", "tags": "[]"}.items():
            expect(dialog.get_by_role("textbox", name=name)).to_have_value(shown)
        for choice in ("Yes", "double"):
            expect(dialog.get_by_role("radio", name=choice)).to_be_checked()
        dialog.get_by_role("textbox", name="sender").fill("")
        dialog.get_by_role("radio", name="single").click()
        finish(dialog, "Send answer")
        assert handle.result(timeout_s=DEADLINE_S) == {"room": "single", "sender": None}


wordings = []


@tallystick.step(name="pay_worded")
def pay_worded(order, note, *, effect_key):
    return note


@tallystick.workflow
def pays_worded(agent):
    return [pay_worded(7, wordings[-1]), agent.receive()]


@pytest.mark.long
def test_a_hold_shows_both_calls_and_is_decided_for_one_run_or_for_all(tab, client):
    agents = [client.agent(name) for name in "abc"]
    handles = [each.start(pays_worded) for each in agents]
    wordings.append("first")
    with client.worker(pays_worded):
        until_sync(lambda: all(each.status() == "waiting" for each in handles))
        wordings.append("second")
        for each in agents:
            each.send(1)
        until_sync(lambda: all(each.info().is_held for each in handles))
        dialog = begin(show(tab, agents[0]), "Answer a")
        expect(dialog.locator(".ts-pair > *")).to_contain_text(["has calledpay_worded(note", "callspay_worded(note"])
        expect(dialog).to_contain_text("only as digests")
        expect(dialog.get_by_text(handles[0].info().divergence.remedy, exact=True)).to_be_visible()
        expect(dialog.get_by_role("radiogroup", name="Decision").get_by_role("radio")).to_have_count(2)
        refuses(dialog, "Decide", "Choose")
        dialog.get_by_role("radio", name="Repeat").click()
        tab.screenshots("hold")
        finish(dialog, "Decide")
        assert handles[0].result(timeout_s=DEADLINE_S) == ["second", 1]
        begin(show(tab, agents[1]), "Answer b")
        for choice in ("Keep", "For all 2 runs"):
            dialog.get_by_role("radio", name=choice).click()
        finish(dialog, "Decide")
        assert [each.result(timeout_s=DEADLINE_S) for each in handles[1:]] == [["first", 1]] * 2


@tallystick.workflow
def asks_once(agent):
    return agent.ask("Pay?")


@pytest.mark.long
def test_open_dialogs_write_once_when_the_cluster_loses_its_leader(tab, client, cluster):
    agent = client.agent("payer")
    agent.save({"limit": 1})
    handle = agent.start(asks_once)
    with client.worker(asks_once):
        until_sync(lambda: handle.status() == "waiting")
    page = show(tab, agent)

    def without_leader(label):
        expect(button(dialog, label)).to_be_visible()
        cluster.kill(leader := cluster.wait_for_leader())
        try:
            finish(dialog, label)
        finally:
            cluster.start(leader)
        cluster.wait_equal()

    dialog = begin(page, "Edit state")
    dialog.get_by_role("textbox").fill('{"limit": 7}')
    button(dialog, "Review changes").click()
    without_leader("Save")
    begin(page, "Answer payer")
    without_leader("Yes")
    assert [each.cause for each in written(agent)] == ["console:edit"]
    with client.worker(asks_once):
        assert handle.result(timeout_s=DEADLINE_S) is True


@pytest.mark.long
def test_the_dialogs_of_runs_keep_to_the_access_rules(browser, guarded):  # noqa: F811
    admin, options = guarded
    own, other = admin.agent("ann/payer"), admin.agent("bob/payer")
    other.save({"limit": 1})
    handles = [each.start(asks_once) for each in (own, other)]
    with admin.worker(asks_once):
        until_sync(lambda: all(each.status() == "waiting" for each in handles))
    with Console(*options) as console, Tab(browser, console) as tab:
        dialog = begin(page := show(tab, other), "Edit state")
        dialog.get_by_role("textbox").fill('{"limit": 7}')
        button(dialog, "Review changes").click()
        refuses(dialog, "Save", "Not allowed")
        finish(dialog, "Cancel")
        refuses(begin(page, "Fork"), "Fork", "Not allowed")
        finish(dialog, "Cancel")
        refuses(begin(page, "Answer bob/payer"), "Yes", "Not allowed")
        finish(dialog, "Cancel")
        expect(button(page, "Cancel run")).to_have_count(0)
        finish(begin(show(tab, own), "Cancel run"), "Cancel the run")
        expect(status_of(page)).to_have_text("cancelling")
        assert "Traceback" not in console.errors()
    assert (other.get_state(), handles[1].status()) == ({"limit": 1}, "waiting")
