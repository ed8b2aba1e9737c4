"""The context page in a browser."""

import re

import pytest
from playwright.sync_api import expect

import tallystick.sync
from tallystick_node.console import limits, paths
from tests.console.harness import HOSTILE, HOSTILE_SHOWN
from tests.wait import until_sync


@pytest.fixture
def bob(endpoints, client):
    with tallystick.sync.connect(endpoints, namespace=client.namespace, actor="bob", timeout_s=30) as made:
        yield made


def region(page, name):
    return page.get_by_role("region", name=name, exact=True)


def root(page, name):
    return page.get_by_role("group", name=name, exact=True).locator("visible=true")


def update(history, count):
    """Return the button of an update. A node's numbers begin after those of the contexts that it has deleted."""
    row = history.get_by_role("listitem").filter(has=history.page.get_by_text(f"count#{count}", exact=True))
    return row.get_by_role("button")


def count_to(context, last, first=1):
    for number in range(first, last + 1):
        with context.transaction(cause=f"count#{number}"):
            context.map("m")["n"] = number
        context.flush(ack="local")
    context.flush()


def test_shows_each_kind_presence_and_overlaps_live(tab, client, bob):
    with client.context("plan") as plan, bob.context("plan") as bobs:
        plan.map("prices").set_many({"shirt": 39, "hat": {"straw": 25, "felt": 60}})
        plan.list("risks").append("Linen is late")
        plan.text("notes").append("Photos are in.\nPrices wait for the comparison.")
        plan.counter("tokens").add(18_000)
        plan.set("tags").add("urgent")
        plan.register("goal").set("Launch")
        for task in ("ads", "photos", "mail"):
            plan.board("tasks").add(task, title=f"Make the {task}")
        bobs.counter("tokens").add(400)
        plan.flush(), bobs.flush()
        plan.save_version("draft")
        plan.board("tasks").claim("photos", ttl_s=600).finish()
        page = tab.open(paths.context_path(client.namespace, "plan"))
        expect(root(page, "tokens")).to_contain_text("18,400")
        expect(root(page, "prices")).to_contain_text("shirt: 39")
        expect(root(page, "risks")).to_contain_text("list, 1 item")
        expect(root(page, "notes")).to_contain_text("Prices wait")
        expect(root(page, "tags")).to_contain_text('"urgent"')
        expect(root(page, "tasks")).to_contain_text("finished by test")
        expect(region(page, "Here now")).to_contain_text("Nobody")
        assert plan.presence.others() == ()

        bobs.presence.set({"doing": "review"})
        bobs.board("tasks").claim("ads", ttl_s=600)
        with plan.transaction(cause="tool:price"), bobs.transaction():  # neither sees the other's edits
            plan.map("prices")["shirt"], bobs.map("prices")["shirt"] = 41, 44
            plan.register("goal").set("March")
            bobs.register("goal").set("April")
            plan.counter("visits").add(1), bobs.counter("visits").add(1)
        expect(region(page, "Here now")).to_contain_text('bobdoing: "review"')
        expect(root(page, "tasks")).to_contain_text("claimed by bob")
        expect(root(page, "goal")).to_contain_text("2 values were set")
        overlap = region(page, "Overlaps").get_by_role("listitem").filter(has_text="/prices/shirt")
        expect(overlap).to_contain_text("41testtool:price")
        expect(overlap).to_contain_text("44bob")
        expect(region(page, "Overlaps")).not_to_contain_text(re.compile(r"/tallystick|/goal/\d"))
        tab.screenshots("context")

        authors = root(page, "tokens").get_by_role("button", name="Authors")
        authors.press("Enter")
        expect(page.get_by_role("dialog")).to_contain_text("+400bob")
        expect(page.get_by_role("dialog")).to_contain_text("+18,000test")
        tab.screenshots("context-authors")
        page.keyboard.press("Escape")
        expect(authors).to_be_focused()
        bobs.presence.leave()
        expect(region(page, "Here now")).to_contain_text("Nobody")


@pytest.mark.long
def test_pages_through_history_and_compares_points(tab, client):
    with client.context("plan") as plan:
        count_to(plan, 3)
        plan.save_version("three")
        count_to(plan, 20, first=4)
    page = tab.open(paths.context_path(client.namespace, "plan"))
    history, point = region(page, "History"), region(page, "Earlier content")
    expect(history.get_by_role("listitem").first).to_contain_text("testcount#20")
    expect(history.get_by_role("listitem")).to_have_count(limits.UPDATES)
    history.get_by_role("button", name="Older").click()
    expect(history.get_by_role("listitem")).to_have_count(20 - limits.UPDATES)
    first = update(history, 1).inner_text()
    update(history, 4).press("Enter")
    expect(point).to_contain_text("n: 4")
    expect(point).to_be_focused()
    page.reload()
    point.get_by_role("tab", name="Its change").click()
    expect(point).to_contain_text(re.compile(r"/m/n. 3\+ 4"))
    tab.screenshots("context-point")
    page.get_by_role("button", name="three").click()
    expect(point).to_contain_text("n: 3")
    point.get_by_role("tab", name="Difference to now").click()
    expect(point).to_contain_text(re.compile(r"/m/n. 3\+ 20"))
    history.get_by_label("Go to number").fill(first)
    history.get_by_label("Go to number").press("Enter")
    point.get_by_role("tab", name="Its change").click()
    expect(point).to_contain_text('/m+ {"n": 1}')
    point.get_by_role("button", name="Back to now").click()
    expect(root(page, "m")).to_contain_text("n: 20")

    with client.context("plan") as plan:
        count_to(plan, 50, first=21)
    expect(root(page, "m")).to_contain_text("n: 50")
    expect(history.get_by_role("listitem")).to_have_count(1)  # the list stays where it was
    history.get_by_role("button", name="Follow").click()
    expect(history.get_by_role("listitem").first).to_contain_text("count#50")

    tab.open(paths.context_path(client.namespace, "plan", at=4, log="another"))
    expect(page.get_by_text("of another node or generation")).to_be_visible()
    expect(point).to_have_count(0)


@pytest.mark.long
def test_follows_creation_compaction_node_change_and_deletion(tab, client, cluster):
    page = tab.open(paths.context_path(client.namespace, "plan"))
    history, point = region(page, "History"), region(page, "Earlier content")
    expect(page.get_by_text("There is no such context")).to_be_visible()
    assert list(client.contexts()) == []
    with client.context("plan") as plan:
        count_to(plan, 3)
    update(history, 3).click()
    expect(point).to_contain_text("n: 3")
    client.stored_context("plan").compact()
    expect(page.get_by_text("was compacted")).to_be_visible()
    expect(point).to_have_count(0)
    expect(history).not_to_contain_text("count#3")

    with client.context("plan") as plan:
        count_to(plan, 4, first=4)
    update(history, 4).click()
    expect(point).to_contain_text("n: 4")
    node = re.search(r"as node (\w+) numbers", history.inner_text())[1]
    cluster.kill(node)
    try:
        expect(page.get_by_text(f"answers in place of node {node}")).to_be_visible()
        expect(point).to_have_count(0)
        expect(history).to_contain_text(re.compile(f"as node (?!{node} )"))
    finally:
        cluster.start(node)

    client.delete_context("plan")
    expect(page.get_by_text("This context was deleted.")).to_be_visible()
    expect(root(page, "m")).to_have_count(0)
    with client.context("plan") as plan:
        plan.text("m").append("second life")
        plan.presence.set({"doing": "again"})
        expect(root(page, "m")).to_contain_text("second life")
        expect(region(page, "Here now")).to_contain_text("again")


def test_shows_any_content_as_text_and_large_content_in_parts(tab, client):
    with client.context("plan") as plan:
        with plan.transaction(cause=HOSTILE[:60]):
            plan.map("a <b>{{1}}").set_many({":key": HOSTILE, HOSTILE: b"\0"})
            plan.text("b").append(HOSTILE + "x" * 500_000 + "the end")
            plan.set("c").add(HOSTILE)
            plan.register("d").set(HOSTILE)
            plan.board("e").add(":<i>", title=HOSTILE)
        for number in range(limits.ROOTS):
            plan.counter(f"n{number:02}").add(number + 1)
        plan.presence.set({":key": HOSTILE})
        plan.flush()
        page = tab.open(paths.context_path(client.namespace, "plan"))
        expect(root(page, "b")).to_contain_text(HOSTILE_SHOWN)
        for part in (*(root(page, name) for name in ("a <b>{{1}}", *"cde")), region(page, "Here now")):
            expect(part).to_contain_text("{{ 6 * 7 }}")
        expect(region(page, "History")).to_contain_text("<img src=x")
        assert page.locator(".ts-page img").count() == 0
        assert len(page.content()) < 300_000
        root(page, "b").get_by_role("button", name="251").click()
        expect(root(page, "b")).to_contain_text("the end")
        tab.screenshots("context-hostile")

        for number in range(10):
            plan.map("large")[str(number)] = "y" * 500_000
            plan.flush()
        page.get_by_label("Root name begins with").fill("n11")
        expect(page.get_by_role("heading", level=3)).to_have_text(["n11"])
        expect(page.get_by_text(re.compile(r"5\.\d MiB ·"))).to_be_visible()
        plan.counter("n11").add(1000)
        plan.flush()
        expect(page.get_by_text("is read on request")).to_be_visible()
        until_sync(lambda: client.verify_contexts("plan").equal)
        page.get_by_role("button", name="Read again").click()
        expect(root(page, "n11")).to_contain_text("1,012")
