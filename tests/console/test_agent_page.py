"""The agent page in a browser."""

import re

import pytest
from playwright.sync_api import expect

from tallystick import Mutation, ops, step, workflow
from tallystick_node.console.paths import agent_path
from tests.console.harness import HOSTILE, HOSTILE_SHOWN
from tests.wait import until_sync


def log_path(*names, **query):
    return agent_path(*names, tab="log", **query)


def point_of(page):
    return page.get_by_role("region", name="Selected point")


def lists_of(page):
    return page.get_by_role("region", name="Lists")


def enter(page, label, words):
    page.get_by_label(label, exact=True).fill(words)
    page.keyboard.press("Enter")


def expect_seq(page, seq):
    expect(point_of(page).get_by_role("heading")).to_contain_text(re.compile(rf"^Seq {seq:,}( |$)"))


def show(page, name):
    page.get_by_role("tab", name=name).click()


def count_to(agent, number):
    agent.append_many([Mutation.of(ops.increment("/n")) for _ in range(number)])


def test_a_point_by_click_keyboard_and_address(tab, demo):
    page = tab.open(log_path(demo, "planner"))
    point = point_of(page)
    expect(point).to_contain_text('deadline: "3 March"')
    page.locator(".ts-timeline").get_by_text("quote-photos").click()
    expect_seq(page, 5)
    expect(point).to_contain_text("budget_eur: 12000")
    tab.screenshots("agent-state")
    enter(page, "Go to", "after-ads")
    expect_seq(page, 19)
    lists_of(page).get_by_role("button", name="tool:quote#3").press("Enter")
    expect_seq(page, 18)
    show(page, "Difference")
    expect(point).to_contain_text("+ 2000")
    enter(page, "Compare with", "start")
    expect(point).to_contain_text("From seq 1 to seq 18")
    expect(point).to_contain_text("12000")
    show(page, "Steps")
    expect(lists_of(page)).to_contain_text('{"eur": 7000}')
    tab.screenshots("agent-difference")
    page.reload()
    expect(point).to_contain_text("From seq 1 to seq 18")
    page.go_back()
    expect(point).to_contain_text("From seq 17 to seq 18")
    page.go_back()
    expect_seq(page, 19)
    enter(page, "Go to", "nowhere")
    expect(page.get_by_role("alert").filter(has_text="nowhere")).to_contain_text("is not a seq")


@pytest.mark.long
def test_the_keyboard_alone_reaches_each_control_and_shows_its_focus(tab, demo):
    page = tab.open(log_path(demo, "planner", seq=18))
    expect(lists_of(page).get_by_role("listitem")).to_have_count(12)
    expect(point_of(page).get_by_role("tabpanel")).to_contain_text("tasks: 3 items")
    page.locator(".ts-page").focus()
    visit = """() => {
        const at = document.activeElement
        at.dataset.reached = ''
        const isShown = getComputedStyle(at).outlineStyle != 'none' || at.closest('.q-field, .q-tree, [role=tabpanel]')
        return at.closest('.ts-page') ? isShown ? 'shown' : at.outerHTML : null
    }"""
    for _ in range(60):
        page.keyboard.press("Tab")
        if (focus := page.evaluate(visit)) is None:
            break
        assert focus == "shown"
    controls = ".ts-page :is(button:enabled, a, input, [role=button], [role=tab][aria-selected=true])"
    missed = page.locator(f"{controls}:not([data-reached]):visible")
    assert missed.evaluate_all("all => all.map(each => each.outerHTML)") == []
    page.get_by_role("tab", name="State").press("ArrowRight")
    page.keyboard.press("Enter")
    expect(point_of(page)).to_contain_text("From seq 17 to seq 18")


def test_writers_reads_leases_and_branches(tab, demo):
    page = tab.open(log_path(demo, "planner", show="writers", list="leases"))
    point = point_of(page)
    expect(point.get_by_role("listitem").filter(has_text="deadline")).to_contain_text("editor · review")
    expect(lists_of(page).get_by_role("listitem")).to_contain_text(["released", "acquired"])
    tab.screenshots("agent-writers")
    point.get_by_role("button", name="Parts of tasks").click()
    expect(point.get_by_role("listitem")).to_contain_text(["tool:quote#3", "tool:quote#2", "tool:quote#1"])
    page.get_by_label("Branch", exact=True).click()
    page.get_by_role("option", name="cheaper-plan").click()
    expect_seq(page, 14)
    show(page, "Difference")
    page.get_by_label("Of branch").click()
    page.get_by_role("option", name="main").click()
    expect(point).to_contain_text("From seq 20 of main to seq 14")
    expect(point).to_contain_text('+ "flyers"')
    show(page, "Knew")
    show(page, "Branches")
    expect(point.get_by_role("link", name="Context launch-plan")).to_be_visible()
    expect(point.get_by_role("listitem").filter(has_text="research/summary")).to_contain_text("unchanged")
    tab.screenshots("agent-knew")
    point.get_by_role("link", name="research/summary up to seq 1").click()
    expect(point).to_contain_text("Two of five rivals")


@pytest.mark.long
def test_knew_says_how_far_a_context_was_read_and_leads_there(tab, client):
    with client.context("plan") as plan:
        for number in range(3):
            with plan.transaction(cause=f"edit-{number}"):
                plan.map("m")["n"] = number
            plan.flush()
            client.agent("a").append(ops.set("/n", number))
    until_sync(lambda: client.verify_contexts("plan").equal)
    page = tab.open(log_path(client.namespace, "a", seq=2, show="knew"))
    row = point_of(page).get_by_role("listitem")
    expect(row).to_contain_text("changed since, now at #")
    read, now = map(int, re.findall(r"#(\d+)", row.inner_text()))
    assert now == read + 1
    tab.screenshots("agent-knew-context")
    row.get_by_role("link", name=f"Context plan up to update #{read}").click()
    expect(page.get_by_role("region", name="Earlier content")).to_contain_text("n: 1")
    page.go_back()
    client.stored_context("plan").compact()
    expect(row).to_contain_text("Context plan in generation 1compacted since")


def test_questions_and_unsettled_steps_have_their_buttons(tab, demo):
    page = tab.open(log_path(demo, "billing/refunds"))
    asked = page.get_by_role("region", name="Open questions").get_by_role("listitem")
    expect(asked).to_contain_text("Refund 240 EUR")
    expect(asked.get_by_role("button").first).to_be_visible()
    expect(page.get_by_text("lease held")).to_be_visible()
    tab.screenshots("agent-question")
    tab.open(log_path(demo, "billing/invoices", list="steps"))
    step = lists_of(page).get_by_role("listitem").first
    expect(step).to_contain_text("pay-1043outcome unknown")
    expect(step.get_by_role("button", name="Settle")).to_be_visible()
    expect(page.get_by_text("lease expired")).to_be_visible()
    tab.screenshots("agent-stopped")


@step(name="page-draft")
def draft():
    return "text"


@workflow
def write(agent):
    draft()
    agent.append(ops.set("/n", 1))


def test_an_agent_with_runs_of_a_workflow(tab, client):
    agent = client.agent("writer")
    run = agent.start(write)
    page = tab.open(log_path(client.namespace, "writer"))
    expect_seq(page, 1)
    expect(lists_of(page)).to_contain_text("No change")
    with client.worker(write):
        run.result()
    expect(point_of(page)).to_contain_text("n: 1")
    show(page, "Steps")
    drafts = lists_of(page).get_by_role("listitem").filter(has_text="page-draft")
    expect(drafts).to_have_count(1)  # The list that was shown before has two such rows.
    expect(drafts).to_contain_text("completed")
    expect(lists_of(page)).not_to_contain_text("run::")


def test_the_end_is_live_and_a_chosen_point_stays(tab, client):
    agent = client.agent("a/../b")
    page = tab.open(log_path(client.namespace, "a/../b"))
    expect(page.get_by_text("has written nothing yet")).to_be_visible()
    count_to(agent, 3)
    expect_seq(page, 3)
    row = lists_of(page).get_by_role("listitem").nth(1).get_by_role("button")
    row.press("Enter")
    expect_seq(page, 2)
    count_to(agent, 2)
    expect(page.get_by_text("Seq 1 to 5, from")).to_be_visible()
    expect_seq(page, 2)
    expect(point_of(page)).to_contain_text("n: 2")
    expect(page.locator(":focus")).to_contain_text("2increment /n")
    agent.compact(before=4)
    expect(point_of(page)).to_contain_text("Seq 2 was removed")
    page.get_by_role("button", name="Select the next mutation").click()
    expect(point_of(page).get_by_text("n: 4")).to_be_visible()
    page.get_by_role("button", name="Follow the end").click()
    expect_seq(page, 5)
    agent.delete()
    expect(page.get_by_text("This agent was deleted")).to_be_visible()
    agent.append_many([Mutation.of(ops.set("/again", number)) for number in range(5)])
    expect(point_of(page).get_by_text("again: 4")).to_be_visible()


@pytest.mark.long
def test_zoom_reads_more_detail(tab, client):
    agent = client.agent("long")
    for number in range(4):
        count_to(agent, 500)
        agent.checkpoint(f"part-{number}")
    page = tab.open(log_path(client.namespace, "long", seq=700))
    expect(page.get_by_text(re.compile(r"Seq 1 to 2,000, .* Zoom in to see all mutations"))).to_be_visible()
    tab.screenshots("agent-long")
    page.get_by_label("Zoom in on the selected point").click()
    expect(page.get_by_text("Seq 450 to 949, from")).to_be_visible()
    page.get_by_label("Zoom in on the selected point").click()
    expect(page.get_by_text(re.compile(r"^Seq 638 to 762, from [^.]*\.$"))).to_be_visible()
    expect(page.locator(".ts-timeline").get_by_text("720", exact=True)).to_be_visible()
    enter(page, "Go to", "1,500")
    expect(page.get_by_text("Seq 1,438 to 1,562, from")).to_be_visible()
    lists_of(page).get_by_label("Next page").click()
    expect(lists_of(page)).to_contain_text("Seq 1,483 to 1,494 of 2,000")
    page.get_by_label("Show the whole log").click()
    expect(page.locator(".ts-timeline").get_by_text("part-0")).to_be_visible()
    page.locator(".ts-timeline").hover()
    page.mouse.wheel(0, -500)
    expect(page).to_have_url(re.compile(r"zoom=\d{2,3}-1\d{3}"))
    count_to(agent, 1000)
    option = "getElement(document.querySelector('.nicegui-echart')).chart.getOption()"
    page.wait_for_function(f"{option}.xAxis[0].max > 3000")
    drawn = page.evaluate(f"[{option}.dataZoom[0].startValue, {option}.dataZoom[0].endValue]")
    chosen = [int(each) for each in re.search(r"zoom=(\d+)-(\d+)", page.url).groups()]
    assert drawn == pytest.approx(chosen, abs=1)  # the range stays, in seqs and not in percent
    assert chosen[1] < 2000


def test_logs_without_mutations(tab, client):
    agent = client.agent("a")
    count_to(agent, 3)
    agent.fork("empty", at=0)
    page = tab.open(log_path(client.namespace, "a", "empty", show="writers", zoom="5-9"))
    expect(point_of(page)).to_contain_text("Before the first mutation")
    expect(point_of(page)).to_contain_text("The state has no parts")
    expect(page.get_by_role("region", name="Timeline")).to_contain_text("No mutations")
    agent.on_branch("empty").delete_branch()
    agent.compact(before=3)
    page.get_by_role("link", name="Show the branch main").click()
    expect_seq(page, 3)
    show(page, "Knew")
    expect(point_of(page)).to_contain_text("older reads may be missing")
    expect(page.get_by_role("alert")).to_have_count(0)


@pytest.mark.long
def test_checkpoints_are_read_by_page(tab, client):
    agent = client.agent("a")
    for number in range(14):
        agent.append(ops.set("/n", number), checkpoint=f"c{number}")
    page = tab.open(log_path(client.namespace, "a", list="checkpoints"))
    rows = lists_of(page).get_by_role("listitem")
    expect(rows).to_have_count(12)
    lists_of(page).get_by_label("Next page").click()
    expect(rows).to_contain_text(["2c1", "1c0"])
    agent.delete_checkpoint("c2")  # the page began after this one
    expect(rows.first).to_contain_text("c13")


def test_stored_text_is_text(tab, client):
    agent = client.agent("odd/@a:b")
    large = client.payloads.put(b"x" * 5000)
    with agent.lease(holder="{a|<img src=x onerror=console.error(1)>}"):
        state = {HOSTILE: HOSTILE, ":key": "x" * 1_000_000, "big": 2**63 - 1, "raw": b"\xff", "file": large}
        agent.append(ops.replace(state), cause=HOSTILE)
        agent.steps.begin("step")
        agent.steps.fail("step", 1, ValueError(HOSTILE))
    agent.checkpoint("end", metadata={HOSTILE: 1})
    page = tab.open(log_path(client.namespace, agent.name, seq=1))
    for words in (HOSTILE_SHOWN, "9223372036854775807", "1,000,000 characters", "4.9 KiB"):
        expect(point_of(page)).to_contain_text(words)
    page.locator(".ts-timeline").get_by_text("{a|<img").hover()
    expect(page.locator(".ts-hint")).to_contain_text("Lease 1 of {a|<img src=x")
    for name in ("Mutations", "Steps", "Checkpoints", "Leases", "Difference", "Writers"):
        show(page, name)
        part = point_of(page) if name in ("Difference", "Writers") else lists_of(page)
        expect(part.get_by_role("tabpanel")).to_contain_text("<img src=x onerror=")
    expect(page.locator(".ts-page img")).to_have_count(0)
    tab.screenshots("agent-odd")


def test_a_session_of_a_framework_is_shown_as_a_conversation(tab, client):
    agent = client.agent("openai-agents/ann")
    for number, (role, words) in enumerate([("user", "Où est mon colis ?"), ("assistant", HOSTILE)]):
        agent.append(ops.append("/items", {f"{number:012}": {"role": role, "content": words}}), ops.increment("/count"))
    page = tab.open(log_path(client.namespace, agent.name))
    point = point_of(page)
    for words in ("Conversation of OpenAI Agents SDK", "Où est mon colis ?", HOSTILE_SHOWN, "Stored state"):
        expect(point).to_contain_text(words)
    tab.screenshots("agent-conversation")
    enter(page, "Go to", "1")
    expect(point).not_to_contain_text("assistant")
