"""The actions in Chromium, on agents that run."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect

import tallystick
from tallystick import StepStatus
from tallystick._model.digests import digest_of
from tallystick._model.names import PAUSES
from tallystick.testing import LocalCluster
from tallystick_node.console import paths
from tests.console.demo_data import REPLY_SCHEMA
from tests.console.harness import DEADLINE_S, HOSTILE, HOSTILE_SHOWN, Console, Tab
from tests.wait import until_sync


@tallystick.step()
def count(_number, state):
    state["n"] += 1
    state["seen"] = state["limit"]


@contextlib.contextmanager
def counting(client, name, **more):
    """Run an agent whose steps raise `n`, and copy `limit` to `seen`. Yields another object for it."""
    done = threading.Event()

    def work(_agent):
        number = 0
        while not done.wait(0.2):
            count(number := number + 1)

    agent = client.agent(name)
    agent.save({"limit": 1, "n": 0, "seen": 1, **more})
    pool = ThreadPoolExecutor(1)
    run = pool.submit(client.agent(name).run, work, ttl_s=60)
    try:
        until_sync(lambda: agent.get_state()["n"] > 0)
        yield agent
    finally:
        done.set()
        pool.shutdown(wait=False)  # a test that failed may leave the run paused until the console ends
    run.result(DEADLINE_S)


def continues(agent):
    seq = agent.read().seq
    until_sync(lambda: agent.read().seq > seq + 1)


def button(place, name):
    return place.get_by_role("button", name=name, exact=True)


def begin(page, name):
    expect(page.get_by_role("dialog")).to_have_count(0)
    button(page, name).dblclick()
    return page.get_by_role("dialog")


def finish(dialog, name):
    button(dialog, name).dblclick()
    expect(dialog).to_have_count(0)


def written(agent):
    return [each for each in agent.log() if each.actor == "console"]


def show(tab, agent, **query):
    return tab.open(paths.agent_path(agent.namespace, agent.name, **query))


def test_each_kind_of_question_is_answered_in_its_form(tab, client):
    def work(agent):
        return [
            agent.ask(HOSTILE),
            agent.ask({":key": "Which?"}, response_schema={"enum": [HOSTILE, 2**63 + 1, "1"]}),
            agent.ask("Why?", response_schema={"type": "string", "minLength": 2}),
            agent.ask("How should I reply?", response_schema=REPLY_SCHEMA),
        ]

    def question(words):
        expect(page.get_by_text(words).first).to_be_visible()
        return begin(page, "Answer asker")

    agent = client.agent("asker")
    answers = []
    run = threading.Thread(target=lambda: answers.extend(client.agent("asker").run(work)), daemon=True)
    run.start()
    page = show(tab, agent)
    dialog = question("gnp.exe")
    expect(dialog).to_contain_text(HOSTILE_SHOWN)
    tab.screenshots("answer-yes-no")
    finish(dialog, "No")

    dialog = question("Which?")
    button(dialog, "Send answer").click()
    expect(dialog.get_by_role("alert")).to_have_text("Choose an answer.")
    dialog.get_by_role("radio", name=str(2**63 + 1)).click()
    tab.screenshots("answer-choice")
    finish(dialog, "Send answer")

    dialog = question("Why?")
    dialog.get_by_role("textbox").fill("42")
    tab.screenshots("answer-text")
    finish(dialog, "Send answer")

    dialog = question("How should I reply?")
    dialog.get_by_role("radio", name="formal").click()
    for typed, error in (("{", "not JSON"), ("31", "at /discount_percent")):
        dialog.get_by_role("textbox").fill(typed)
        button(dialog, "Send answer").click()
        expect(dialog.get_by_role("alert")).to_contain_text(error)
    tab.screenshots("answer-json")
    dialog.get_by_role("textbox").fill("")
    finish(dialog, "Send answer")
    run.join(DEADLINE_S)
    assert answers == [False, 2**63 + 1, "42", {"tone": "formal"}]


def test_a_pause_outlasts_its_page_and_an_edit_keeps_all_other_values(tab, client):
    odd = {":key": HOSTILE, "id": 2**63 + 1, "raw": b"\0\xff", "file": client.payloads.put(b"pdf").to_json()}
    with counting(client, "worker", **odd) as agent:
        page = show(tab, agent)
        button(page, "Pause").press("Enter")
        expect(page.get_by_role("dialog")).to_contain_text("Closing this tab does not end it.")
        tab.screenshots("pause")
        page.keyboard.press("Escape")
        expect(page.get_by_role("dialog")).to_have_count(0)
        expect(button(page, "Pause")).to_be_focused()
        finish(begin(page, "Pause"), "Pause")
        paused = agent.read()

        page = show(tab, agent)
        expect(page.get_by_text("Paused by this console")).to_be_visible()
        dialog = begin(page, "Edit state")
        editor = dialog.get_by_role("textbox")
        editor.fill(editor.input_value().replace('"limit": 1', '"limit": 7'))
        tab.screenshots("edit")
        button(dialog, "Review changes").dblclick(delay=100)
        expect(dialog.locator(".ts-change")).to_have_text(["/limit− 1+ 7"])  # noqa: RUF001
        assert agent.read().seq == paused.seq
        tab.screenshots("edit-review")
        finish(dialog, "Save")
        assert agent.get_state() == paused.state | {"limit": 7}
        assert [(each.seq, each.cause) for each in written(agent)] == [(paused.seq + 1, "console:edit")]

        finish(begin(page, "Resume"), "Resume")
        until_sync(lambda: agent.get_state()["seen"] == 7)


@pytest.mark.long
def test_an_edit_of_a_value_that_the_run_changes_shows_the_conflict_and_the_value_that_it_replaces(tab, client):
    with counting(client, "worker") as agent:
        dialog = begin(show(tab, agent), "Edit state")
        editor = dialog.get_by_role("textbox")
        editor.fill(json.dumps(json.loads(editor.input_value()) | {"n": -1000}))
        continues(agent)
        button(dialog, "Review changes").click()
        expect(dialog.locator(".ts-change")).to_contain_text("mine: -1000")
        tab.screenshots("edit-conflict")
        button(dialog, "Use mine").click()
        expect(button(dialog, "Save")).to_be_visible()
        continues(agent)
        button(dialog, "Save").click()
        expect(dialog.get_by_role("alert")).to_contain_text("nothing was sent")
        assert written(agent) == []
        expect(dialog.locator(".ts-removed")).to_contain_text(str(agent.get_state()["n"]))
        tab.screenshots("edit-moved")
        finish(dialog, "Save")
        continues(agent)
        assert agent.get_state()["n"] < 0
        assert len(written(agent)) == 1


def test_a_running_agent_is_forked_and_rolled_back(tab, client):
    with counting(client, "worker") as agent:
        dialog = begin(show(tab, agent, seq=1), "Roll back")
        expect(dialog.locator(".ts-added")).to_have_text(["+ 0"])
        tab.screenshots("roll-back")
        continues(agent)
        button(dialog, "Roll back").click()
        expect(dialog.get_by_role("alert")).to_contain_text("nothing was sent")
        page = show(tab, agent, seq=1)  # leaving the page ends the pause of its dialog
        continues(agent)

        finish(begin(page, "Pause"), "Pause")
        finish(begin(page, "Roll back"), "Roll back")
        assert agent.get_state() == agent.read(seq=1).state
        assert [each.cause for each in written(agent)] == ["console:rollback to seq 1"]
        finish(begin(page, "Resume"), "Resume")
        continues(agent)

        dialog = begin(page, "Fork")
        dialog.get_by_role("textbox").fill("main")
        button(dialog, "Fork").click()
        expect(dialog.get_by_role("alert")).to_contain_text("main")
        tab.screenshots("fork")
        dialog.get_by_role("textbox").fill("trial")
        finish(dialog, "Fork")
        page.wait_for_url("**branch=trial*")
        assert agent.on_branch("trial").read().seq == 1


def test_steps_of_a_dead_program_are_settled_while_its_successor_runs(tab, client):
    steps = client.agent("worker").steps
    steps.begin("a-pay")
    steps.begin("a-mail")
    dialog = begin(show(tab, client.agent("worker"), list="steps"), "Settle a-mail")
    expect(dialog).to_contain_text(steps.get("a-mail").effect_key)
    dialog.get_by_role("radio", name="It did not happen").click()
    dialog.get_by_role("textbox", name="Reason").fill("not in the outbox")
    finish(dialog, "Settle")
    assert steps.get("a-mail").error.message == "not in the outbox"
    assert client.agent("worker").describe_lease().epoch == 0

    dialog = begin(tab.page, "Settle a-pay")
    with counting(client, "worker") as agent:
        dialog.get_by_role("textbox", name="Result").fill('{"receipt": 9007199254740993}')
        tab.screenshots("settle")
        finish(dialog, "Settle")
        continues(agent)
    assert (steps.get("a-pay").status, steps.get("a-pay").result) == (StepStatus.COMPLETED, {"receipt": 2**53 + 1})
    assert [each.cause for each in written(agent)] == ["console:settle"] * 2


@pytest.mark.long
def test_a_step_that_a_restart_repeats_is_not_offered_to_settle(tab, client):
    steps = client.agent("drafter").steps
    steps.begin(f"run::{'a' * 16}:99999999:shop.draft:{'b' * 16}:1")
    steps.begin("once::mail:7")
    page = show(tab, client.agent("drafter"), list="steps")
    expect(page.get_by_text("no result, a restart repeats it")).to_be_visible()
    expect(page.get_by_role("button", name="Settle once::mail:7")).to_be_visible()
    expect(page.get_by_role("button", name="Settle run::")).to_have_count(0)


@pytest.mark.long
def test_a_large_state_is_edited_in_parts_and_exported(tab, client, tmp_path):
    with counting(client, "team/worker", text="x" * 1_000_000) as agent:
        page = show(tab, agent)
        dialog = begin(page, "Edit state")
        dialog.get_by_role("textbox", name="Path").fill("/limit")
        tab.screenshots("edit-part")
        button(dialog, "Edit this part").click()
        dialog.get_by_role("textbox", name="State").fill("3")
        button(dialog, "Review changes").click()
        finish(dialog, "Save")
        until_sync(lambda: agent.get_state()["seen"] == 3)

        dialog = begin(page, "Export")
        with page.expect_download() as download:
            expect(button(dialog, "Download")).to_be_visible()
            expect(dialog).not_to_contain_text("encrypted")
            finish(dialog, "Download")
    assert download.value.suggested_filename == "team-worker.tallylog"
    download.value.save_as(tmp_path / "export")
    command = [sys.executable, "-m", "tallystick_node.cli", "verify", "export", tmp_path / "export"]
    assert ": valid;" in subprocess.run(command, check=True, capture_output=True, text=True).stdout
    assert tab.context.request.get(download.value.url).status == 404


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    """An encrypted node, and the options of a console that may read all agents and write `ann/*`."""
    grants = [
        {"to": ["ann"], "may": ["status"]},
        {"to": ["ann"], "may": ["read"], "namespace": "crm"},
        {"to": ["ann"], "may": ["write"], "namespace": "crm", "agents": ["ann/*"]},
    ]
    token = tmp_path_factory.mktemp("guarded") / "token"
    with LocalCluster(nodes=1, token_ports=True, encrypted=True).sync() as cluster, cluster.connect("crm") as admin:
        token.write_text(cluster.new_token("ann"))
        rules = admin.access.get()
        document = rules.document | {"mode": "enforce", "grants": rules.document["grants"] + grants}
        admin.access.set(document, expected=rules.revision)
        yield admin, (cluster.token_endpoint("a"), "-n", "crm", "--tls-ca", cluster.ca_file, "--token-file", token)


@pytest.mark.long
def test_missing_rights_are_a_sentence_and_the_end_of_the_console_ends_its_pauses(browser, guarded):
    admin, options = guarded
    admin.agent("bob/mail").save({"n": 1})
    with counting(admin, "ann/mail") as agent, Console(*options) as console:
        with Tab(browser, console) as tab:
            dialog = begin(show(tab, admin.agent("bob/mail")), "Pause")
            button(dialog, "Pause").click()
            expect(dialog.get_by_role("alert")).to_contain_text("Not allowed")
            tab.screenshots("denied")
            finish(dialog, "Cancel")
            finish(begin(show(tab, agent), "Pause"), "Pause")
        assert is_pause_asked(admin, agent)
        assert console.stop() == 0
        assert not is_pause_asked(admin, agent)  # released, not left to expire
        assert "Traceback" not in console.errors()
        continues(agent)


def is_pause_asked(client, agent):
    name = f"{PAUSES}{digest_of([agent.name, agent.branch])}/asked"
    return client.agent(name).describe_lease().is_held


@pytest.mark.long
def test_a_read_only_console_offers_only_the_export_and_refuses_a_plain_one(browser, guarded):
    admin, options = guarded
    agent = admin.agent("ann/idle")
    agent.steps.begin("pay")
    with pytest.raises(TimeoutError):
        agent.ask("Pay?", id="q", timeout_s=0)
    with Console(*options, "--read-only") as console, Tab(browser, console) as tab:
        page = show(tab, agent, list="steps")
        expect(page.get_by_role("group", name="Actions").get_by_role("button")).to_have_text(["Export"])
        expect(page.get_by_text("Read-only: answer with")).to_be_visible()
        page.set_viewport_size({"width": 400, "height": 900})
        assert page.get_by_text("Pay?").bounding_box()["height"] < 30  # the remark leaves it a line
        expect(page.get_by_text("pay", exact=True).first).to_be_visible()
        assert not {"Answer", "Settle", "Pause"} & set(
            page.evaluate("Object.values(mounted_app.elements).map(each => each.props?.label)")
        )  # nor hidden ones
        dialog = begin(page, "Export")
        expect(dialog).to_contain_text("--plain-exports")
        expect(button(dialog, "Download")).to_have_count(0)
        tab.screenshots("export")
