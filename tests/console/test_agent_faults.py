"""The agent page without rights or nodes, and when its log goes or is large."""

import contextlib
import re

import pytest
from playwright.sync_api import expect

from tallystick import ops
from tallystick.testing import LocalCluster
from tallystick_node.console.paths import agent_path, overview_path, runs_path
from tests.console.harness import Console, Tab
from tests.console.test_actions import begin, button, finish
from tests.console.test_agent_page import expect_seq, lists_of, log_path, point_of, show
from tests.wait import until_sync


def fill(client, name):
    """Write five mutations, a step without a result, a checkpoint and a question. Each has the word "private"."""
    agent = client.agent(name)
    with agent.lease(holder="private-holder"):
        for number in range(1, 6):
            agent.append(ops.set("/private", number), cause="private-cause")
        agent.steps.begin("private-step")
    agent.checkpoint("private-checkpoint")
    with contextlib.suppress(TimeoutError):
        agent.ask("A private question?", id="q", timeout_s=0)
    return agent


def alerts(page):
    return page.locator(".ts-page").get_by_role("alert")


def is_in_page(page, word):
    """Return whether the page has a word, also in a part that is hidden."""
    return word in page.inner_html("#app") + page.evaluate("JSON.stringify(mounted_app.elements)")


@pytest.fixture(scope="module")
def guarded(browser, tmp_path_factory):
    """A node, its administrator, and the tab of a person who may read `ann/*` and answer `desk/*`."""
    grants = [
        {"to": ["ann"], "may": ["read"], "namespace": "crm", "agents": ["ann/*"]},
        {"to": ["ann"], "may": ["answer"], "namespace": "crm", "agents": ["desk/*"]},
    ]
    token = tmp_path_factory.mktemp("guarded") / "token"
    with LocalCluster(nodes=1, token_ports=True).sync() as cluster, cluster.connect("crm") as admin:
        token.write_text(cluster.new_token("ann"))
        rules = admin.access.get()
        document = rules.document | {"mode": "enforce", "grants": rules.document["grants"] + grants}
        admin.access.set(document, expected=rules.revision)
        options = ("-n", "crm", "--tls-ca", cluster.ca_file, "--token-file", token, "--timeout", 2, "--plain-exports")
        with Console(cluster.token_endpoint("a"), *options) as console, Tab(browser, console) as tab:
            yield cluster, admin, tab
            assert "Traceback" not in console.errors()


def test_without_the_right_to_read_only_questions_to_answer_are_shown(guarded):
    _, admin, tab = guarded
    fill(admin, "bob/mail"), fill(admin, "desk/mail")
    page = tab.open(agent_path("crm", "bob/mail"))
    expect(alerts(page)).to_contain_text(["tallystick access grant ann read crm --agent bob/mail"])
    expect(page.locator(".ts-page").get_by_role("button")).to_have_count(0)
    assert not is_in_page(page, "private")

    tab.open(agent_path("crm", "desk/mail"))
    expect(alerts(page)).to_have_count(1)
    expect(page.get_by_text("A private question?")).to_be_visible()
    tab.screenshots("agent-denied")
    finish(begin(page, "Answer desk/mail"), "Yes")
    expect(page.get_by_role("region", name="Open questions")).to_be_hidden()


@pytest.mark.long
def test_with_the_right_to_read_each_write_is_refused_and_without_it_the_content_goes(guarded):
    _, admin, tab = guarded
    fill(admin, "bob/source").read()
    agent = fill(admin, "ann/reader")
    page = tab.open(agent_path("crm", agent.name, seq=2, show="knew", list="steps"))
    expect(point_of(page).get_by_role("listitem").filter(has_text="bob/source")).to_contain_text("no right to read")
    for name, typed, clicks in (
        ("Edit state", "{}", ("Review changes", "Save")),
        ("Fork", "", ("Fork",)),
        ("Settle private-step", "1", ("Settle",)),
        ("Answer ann/reader", "", ("Yes",)),
    ):
        dialog = begin(page, name)
        if typed:
            dialog.get_by_role("textbox").fill(typed)
        for click in clicks:
            button(dialog, click).click()
        expect(dialog.get_by_role("alert")).to_contain_text(re.compile("lacks the right `(write|answer)`"))
        finish(dialog, "Cancel")
    assert [(each.name, each.seq) for each in agent.branches()] == [("main", 6)]

    rules = admin.access.get()
    others = [each for each in rules.document["grants"] if each["to"] != ["ann"]]
    admin.access.set(rules.document | {"grants": others}, expected=rules.revision)
    try:
        expect(alerts(page)).to_contain_text(["lacks the right `read` to agent 'ann/reader'"])
        until_sync(lambda: not is_in_page(page, "private"))
        expect(alerts(page)).to_have_count(1)
    finally:
        admin.access.set(rules.document, expected=admin.access.get().revision)


def test_buttons_of_runs_appear_only_with_their_right(guarded):
    _, admin, tab = guarded
    admin.agent("ann/queue").start("later", at=3600)
    admin.agent("bob/queue").start("later", at=3600)
    page = tab.open(runs_path("crm"))
    expect(page.get_by_role("region", name="Matching runs").get_by_role("link")).to_have_text(["ann/queue"])
    rules = admin.access.get()
    try:
        for right, offered in (("read", []), ("send", ["Send a message"]), ("write", ["Send a message", "Cancel run"])):
            grants = [*rules.document["grants"], {"to": ["ann"], "may": [right], "namespace": "crm"}]
            admin.access.set(rules.document | {"grants": grants}, expected=admin.access.get().revision)
            run = tab.open(agent_path("crm", "ann/queue")).get_by_role("region", name="Run", exact=True)
            expect(run).to_contain_text("It waits for")
            expect(run.get_by_role("button")).to_have_text(["Calls", *offered])
    finally:
        admin.access.set(rules.document, expected=admin.access.get().revision)


def test_a_dialog_of_the_overview_closes_when_its_agent_is_erased(tab, client):
    agent = fill(client, "customer")
    dialog = begin(tab.open(overview_path(client.namespace)), "Answer customer")
    expect(dialog).to_contain_text("A private question?")
    agent.erase(wait_s=0)
    expect(dialog).to_be_hidden()
    until_sync(lambda: not is_in_page(tab.page, "private"))


@pytest.mark.long
def test_an_outage_is_reported_once_and_the_page_continues_after_it(guarded):
    cluster, admin, tab = guarded
    agent = fill(admin, "ann/outage")
    page = tab.open(log_path("crm", agent.name))
    expect_seq(page, 6)
    cluster.kill("a")
    try:
        expect(alerts(page).first).to_contain_text("No node answers.")
        expect(page.get_by_text("at the end", exact=True)).to_be_hidden()
        page.get_by_label("Select the mutation before").click()
        expect(point_of(page).get_by_text("No node answers.").first).to_be_attached()
        expect(alerts(page)).to_have_count(1)
        tab.screenshots("agent-outage")
    finally:
        cluster.start("a")
    expect_seq(page, 5)
    agent.append(ops.set("/after", 1))
    expect(lists_of(page)).to_contain_text("set /after")
    expect(alerts(page)).to_have_count(0)


@pytest.mark.long
def test_an_export_that_fails_leaves_no_file(guarded):
    cluster, admin, tab = guarded
    page = tab.open(agent_path("crm", fill(admin, "ann/export").name))
    dialog = begin(page, "Export")
    expect(button(dialog, "Download")).to_be_visible()
    cluster.kill("a")
    try:
        with page.expect_download() as download:
            button(dialog, "Download").click()
        expect(dialog.get_by_role("alert")).to_contain_text("No node answers.")
        assert download.value.failure() is not None
    finally:
        cluster.start("a")


@pytest.mark.long
def test_removed_history_is_explained_and_an_erased_agent_leaves_the_page(tab, client):
    agent = fill(client, "customer")
    page = tab.open(agent_path(client.namespace, agent.name, seq=5, base=1))
    expect(point_of(page)).to_contain_text("From seq 1 to seq 5")
    agent.compact(before=3)
    expect(point_of(page)).to_contain_text("Seq 1 was removed: the oldest state that is kept is at 3. Compare with")
    expect(lists_of(page)).to_contain_text("Those up to 3 were removed.")
    for name, part in (("Writers", point_of), ("State", point_of), ("Steps", lists_of), ("Leases", lists_of)):
        show(page, name)
        expect(part(page).get_by_role("tabpanel")).to_contain_text("private")
    dialog = begin(page, "Edit state")
    dialog.get_by_role("textbox").fill('{"private": 1}')

    agent.erase(wait_s=0)
    expect(page.get_by_text("This agent was deleted")).to_be_visible()
    expect(dialog).to_be_hidden()
    until_sync(lambda: not is_in_page(page, "private"))
    assert list(client.agents()) == []
    tab.screenshots("agent-erased")

    client.agent(agent.name).append(ops.set("/second", 1))
    expect(point_of(page)).to_contain_text("There is no seq 5")
    button(page, "Follow the end").click()
    expect(point_of(page).get_by_role("tabpanel")).to_contain_text("second: 1")


@pytest.mark.long
def test_a_state_of_the_largest_size_is_shown_compared_and_edited_in_parts(tab, client):
    agent = client.agent("large")
    for number in range(16):
        agent.append(ops.set(f"/part{number:02}", ["x" * 1000] * 1044))  # 16 MiB less 23 KB in all
    page = tab.open(log_path(client.namespace, "large"))
    point = point_of(page)
    point.get_by_text("part15:").click()
    expect(point).to_contain_text("items 1,000 to 1,043")
    show(page, "Difference")
    expect(point).to_contain_text("From seq 15 to seq 16")
    show(page, "Writers")
    expect(point).to_contain_text("1 to 12 of 16.")
    assert len(page.evaluate("JSON.stringify(mounted_app.elements)")) < 500_000

    dialog = begin(page, "Edit state")
    dialog.get_by_role("textbox", name="Path").fill("/part03/5")
    button(dialog, "Edit this part").click()
    dialog.get_by_role("textbox", name="State").fill('"short"')
    button(dialog, "Review changes").click()
    expect(dialog.locator(".ts-added")).to_have_text(['+ "short"'])
    finish(dialog, "Save")
    assert [[each.path for each in last.operations] for last in agent.log(after_seq=16)] == [["/part03/5"]]
