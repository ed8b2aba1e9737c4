"""The overview page in a browser."""

import contextlib
import re

import pytest
from playwright.sync_api import expect

from tallystick import ops
from tallystick.testing import LocalCluster
from tallystick_node.console import limits, paths
from tests.console.harness import HOSTILE, HOSTILE_SHOWN, Console, Tab


def part(page, name):
    return page.get_by_role("region", name=name)


def names(page):
    return part(page, "Agents").get_by_role("link")


def tile(page, state):
    return part(page, "Agents").get_by_role("button", name=state)


def ask(client, agent, question, question_id="q"):
    with contextlib.suppress(TimeoutError):
        client.agent(agent).ask(question, id=question_id, timeout_s=0)


def test_it_shows_questions_agents_contexts_and_nodes(tab, demo, cluster):
    page = tab.open(paths.overview_path(demo))
    expect(page.get_by_role("heading", level=2)).to_have_text(["Open questions", "Agents", "Contexts", "Nodes"])
    expect(part(page, "Open questions")).to_contain_text("Refund 240 EUR for order 5531?")
    for state, number in {"Waiting": 2, "Working": 3, "Stopped": 2, "Idle": 5}.items():
        expect(tile(page, state)).to_have_text(re.compile(f"^{number}{state}"))
    expect(part(page, "Open questions").get_by_role("button", name="Answer")).to_have_count(2)
    expect(names(page)).to_have_count(12)
    expect(names(page).first).to_have_attribute("href", re.compile("invoices$"))
    expect(part(page, "Contexts").get_by_role("link")).to_have_text(["launch-plan"])
    leader = part(page, "Nodes").get_by_role("row").filter(has_text="leader").get_by_role("cell")
    expect(leader).to_have_text([cluster.wait_for_leader(), "leader", *[re.compile(r"\d")] * 2, re.compile("free")])
    tab.screenshots("overview")


def test_filters_work_by_keyboard_and_back_returns_to_them(tab, demo):
    page = tab.open(paths.overview_path(demo))
    tile(page, "Stopped").press("Enter")
    expect(names(page)).to_have_text(["billing/invoices", "ops/backup-check"])
    page.keyboard.press("Tab")
    page.keyboard.press("Tab")
    page.keyboard.type("ops/")
    expect(page.get_by_label("Agent name begins with")).to_have_value("ops/")
    expect(names(page)).to_have_text(["ops/backup-check"])
    names(page).press("Enter")
    expect(page).to_have_url(tab.base + paths.agent_path(demo, "ops/backup-check"))
    page.go_back()
    expect(names(page)).to_have_text(["ops/backup-check"])
    expect(tile(page, "Stopped")).to_have_attribute("aria-pressed", "true")
    page.get_by_role("link", name="Tallystick").click()
    expect(names(page)).to_have_count(12)


def test_it_follows_changes_and_keeps_the_focus(tab, client):
    page = tab.open(paths.overview_path(client.namespace))
    expect(page.get_by_text("This namespace has no agents.")).to_be_visible()
    client.agent("b").append(ops.set("/n", 1))
    ask(client, "b", "First?")
    first = part(page, "Open questions").get_by_role("link", name="b", exact=True)
    first.focus()
    client.agent("a").append(ops.set("/n", 1))
    ask(client, "a", "Second?")
    client.create_context("notes")
    expect(part(page, "Open questions").get_by_role("listitem")).to_contain_text(["First?", "Second?"])
    expect(tile(page, "Waiting")).to_contain_text("2")
    expect(part(page, "Contexts").get_by_role("link")).to_have_text(["notes"])
    expect(first).to_be_focused()
    client.answer("q", value=True, agent="b")
    client.agent("a").delete()
    expect(page.get_by_text("No agent waits for an answer.")).to_be_visible()
    expect(names(page)).to_have_text(["b"])


@pytest.mark.long
def test_long_lists_come_in_parts(tab, client):
    agents = [f"agent-{number:03}" for number in range(2 * limits.AGENTS + 1)]
    with client.transaction() as team:
        for name in agents:
            team.agent(name).append(ops.set("/n", 1))
    for number in range(limits.QUESTIONS + 2):
        ask(client, agents[-1 - number], f"Question {number}?")
    for number in range(limits.CONTEXTS + 1):
        client.create_context(f"context-{number:02}")
    page = tab.open(paths.overview_path(client.namespace))
    oldest = [f"Question {number}?" for number in range(limits.QUESTIONS)]
    expect(part(page, "Open questions").get_by_role("listitem")).to_contain_text(oldest)
    expect(part(page, "Open questions").get_by_role("listitem")).to_have_count(limits.QUESTIONS)
    for button, start in (("Next", 1), ("Next", 2), ("Previous", 1), ("Previous", 0)):
        page.get_by_role("button", name=button).click()
        expect(names(page)).to_have_text(agents[start * limits.AGENTS :][: limits.AGENTS])
    expect(part(page, "Contexts").get_by_role("link")).to_have_count(limits.CONTEXTS)
    page.get_by_label("Context name begins with").fill(f"context-{limits.CONTEXTS}")
    expect(part(page, "Contexts").get_by_role("link")).to_have_text([f"context-{limits.CONTEXTS}"])
    tab.screenshots("overview-long")


@pytest.mark.long
def test_many_namespaces_are_a_list_to_choose_from(tab, client, cluster):
    for number in range(limits.NAMESPACE_LINKS + 1):
        with cluster.connect(f"{client.namespace}-{number}") as other:
            other.agent(f"agent-{number}").append(ops.set("/n", 1))
    page = tab.open(paths.overview_path(client.namespace))
    page.get_by_role("combobox").fill(f"{client.namespace}-3")
    tab.screenshots("overview-namespaces")
    page.get_by_role("option", name=f"{client.namespace}-3").click()
    expect(names(page)).to_have_text(["agent-3"])


def test_stored_text_and_the_address_are_shown_as_text(tab, client):
    name = "a/../" + "x" * 190
    client.agent(name).append(ops.set("/n", 1))
    ask(client, name, HOSTILE + "y" * 200_000)
    ask(client, name, {":key": "console.error('ran')", HOSTILE: [2**63 - 1, b"\x00"]}, "r")
    with client.agent("b").lease(holder=HOSTILE):
        page = tab.open(paths.overview_path(client.namespace))
        expect(part(page, "Agents")).to_contain_text(HOSTILE_SHOWN)
        for shown in (
            f"{HOSTILE_SHOWN}yyy",
            ":key: \"console.error('ran')\"",
            "[9223372036854775807, 1 byte: b'\\x00']",
        ):
            expect(part(page, "Open questions")).to_contain_text(shown)
        tab.screenshots("overview-odd")
    names(page).first.click()
    expect(page.get_by_role("heading", level=1)).to_contain_text(name)
    page.goto(tab.base + paths.overview_path(HOSTILE, state=HOSTILE, prefix=HOSTILE, after=HOSTILE))
    expect(page.get_by_role("heading", level=1)).to_have_text(HOSTILE_SHOWN)
    expect(page.get_by_label("Agent name begins with")).to_have_value(HOSTILE)
    assert page.locator("img").count() == 0


@pytest.mark.long
def test_a_node_that_is_down_is_marked_until_it_is_back(tab, cluster):
    follower = cluster.others(cluster.wait_for_leader())[0]
    roles = part(tab.open("/"), "Nodes").locator(".ts-tag")
    role = roles.nth(cluster.node_ids.index(follower))
    cluster.kill(follower)
    try:
        expect(role).to_have_text("unreachable")
    finally:
        cluster.start(follower)
    expect(role).to_have_text("follower")


@pytest.mark.long
def test_with_few_rights_each_part_shows_what_it_may_and_recovers_after_an_outage(browser, tmp_path):
    grants = [
        {"to": ["ann"], "may": ["read"], "namespace": "crm", "agents": ["ann/*"]},
        {"to": ["ann"], "may": ["answer"], "namespace": "desk"},
    ]
    with LocalCluster(nodes=1, token_ports=True).sync() as cluster:
        for namespace in ("crm", "desk", "hidden"):
            with cluster.connect(namespace) as admin:
                for name in ("ann/mail", "bob/mail"):
                    admin.agent(name).append(ops.set("/n", 1))
                    ask(admin, name, f"May {name} send?")
        (tmp_path / "token").write_text(cluster.new_token("ann"))
        with cluster.connect() as admin:
            rules = admin.access.get()
            document = rules.document | {"mode": "enforce", "grants": rules.document["grants"] + grants}
            admin.access.set(document, expected=rules.revision)
        options = ("-n", "crm", "--tls-ca", cluster.ca_file, "--token-file", tmp_path / "token", "--timeout", 3)
        with Console(cluster.token_endpoint("a"), *options) as console, Tab(browser, console) as tab:
            page = tab.open("/")
            expect(names(page)).to_have_text(["ann/mail"])
            expect(tile(page, "Waiting")).to_have_text(re.compile("^1Waiting"))
            expect(part(page, "Open questions").get_by_role("link")).to_have_text(["ann/mail"])
            expect(part(page, "Nodes").get_by_role("alert")).to_contain_text("tallystick access grant ann status")
            expect(page.get_by_text("To see the usage, you need the right")).to_be_attached()
            assert "hidden" not in page.inner_text("body")
            tab.screenshots("overview-few-rights")

            cluster.kill("a")
            expect(part(page, "Agents").get_by_role("alert")).to_contain_text("No node answers.")
            tab.screenshots("overview-outage")
            cluster.start("a")
            expect(part(page, "Agents").get_by_role("alert")).to_be_hidden()

            page = tab.open(paths.overview_path("desk"))
            expect(part(page, "Open questions").get_by_role("link")).to_have_text(["ann/mail", "bob/mail"])
            expect(part(page, "Agents").get_by_role("alert")).to_contain_text("Not allowed")
            tab.screenshots("overview-answer-only")
            assert "Traceback" not in console.errors()
