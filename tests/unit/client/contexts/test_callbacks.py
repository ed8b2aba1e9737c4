"""Callbacks of a context: they may fail, and edit, without harm to the replica."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

import pycrdt
import pytest

from tallystick import Client, QuotaExceeded, Reason
from tallystick.contexts import Change, ChangeKind
from tallystick.contexts.lib0 import read_state_vector
from tests.unit.client.contexts.fake_node import Shared, served
from tests.unit.client.contexts.test_sync_link import Other, shows
from tests.wait import until


@pytest.fixture
def shared() -> Shared:
    return Shared()


@pytest.fixture
async def client(shared: Shared) -> AsyncIterator[Client]:
    async with served(shared) as client:
        yield client


async def test_a_callback_that_raises_stops_neither_the_others_nor_the_replica(
    shared: Shared, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    other, told, refused = Other(shared), [], []
    shared.refuses["bad"] = Reason.CONTEXT_QUOTA
    async with client.context("plan") as plan:
        plan.map("tasks")["mine"] = 1
        plan.observe(lambda _: {}["missing"])
        plan.observe(told.extend)
        plan.on_refused(lambda _: 1 / 0)
        plan.on_refused(refused.append)
        shared.push(*other.set("theirs", 1))
        await shows(plan, {"mine": 1, "theirs": 1})
        with plan.transaction("bad"):
            plan.map("tasks")["refused"] = 2
        await until(lambda: bool(refused))
        shared.push(*other.set("later", 1))
        await shows(plan, {"mine": 1, "theirs": 1, "later": 1})
        with pytest.raises(QuotaExceeded):
            await plan.flush()
        plan.map("tasks")["mine"] = 3
        await plan.flush()
    assert "/tasks/later" in [change.path for change in told]
    assert shared.content()["mine"] == 3
    said = [record.getMessage() for record in caplog.records if record.name == "tallystick.contexts.subscribers"]
    assert any("Context.observe failed" in line for line in said)
    assert any("Context.on_refused failed" in line for line in said)


async def test_a_callback_may_edit_and_hears_of_it_afterwards(shared: Shared, client: Client) -> None:
    other, told = Other(shared), []
    async with client.context("plan") as plan:
        tasks = plan.map("tasks")
        tasks["n"] = 0

        def count(changes: Sequence[Change]) -> None:
            told.append([change.path for change in changes])
            if tasks["n"] < 3:
                tasks["n"] += 1
                told.append("edited")

        plan.observe(count)
        shared.push(*other.set("theirs", 1))
        await until(lambda: tasks["n"] == 3)
        assert told == [["/tasks/theirs"], "edited", *[["/tasks/n"], "edited"] * 2, ["/tasks/n"]]
        plan.doc.get("tasks", type=pycrdt.Map)["n"] = 1  # pycrdt can't edit inside its own event
        await until(lambda: tasks["n"] == 3)
        await plan.flush()
    assert shared.content() == {"n": 3, "theirs": 1}


async def test_callbacks_that_edit_without_end_are_refused(
    shared: Shared, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    async with client.context("plan") as plan:
        tasks = plan.map("tasks")
        tasks["n"] = 0
        stop = plan.observe(lambda _: tasks.update(n=tasks["n"] + 1))
        tasks["a"] = 1
        assert 0 < tasks["n"] <= 100
        assert "must not edit because of its own edits" in caplog.text
        stop()
        tasks["a"] = 2
        await plan.flush()
    assert shared.content()["a"] == 2


async def test_an_editor_s_paragraphs_are_reported(shared: Shared, client: Client) -> None:
    page: pycrdt.Doc[pycrdt.XmlFragment] = pycrdt.Doc(client_id=78)
    note = page.get("note", type=pycrdt.XmlFragment)
    note.children.append(pycrdt.XmlElement("paragraph", {}, ["one"]))
    shared.push(page.get_update(), 78, 0, page_clock := _clock(page))
    async with client.context("plan") as plan:
        told: list[Change] = []
        plan.observe(told.extend)
        for edit in (
            lambda: note.children.append(pycrdt.XmlElement("paragraph", {}, ["two"])),
            lambda: note.children[1].children[0].insert(3, "!"),
        ):
            before = page.get_state()
            edit()
            shared.push(page.get_update(before), 78, page_clock, page_clock := _clock(page))
        await until(lambda: len(told) == 2)
        assert [(change.path, change.kind, change.new) for change in told] == [
            ("/note/1", ChangeKind.INSERT, ["<paragraph>two</paragraph>"]),
            ("/note/1", ChangeKind.SET, "<paragraph>two!</paragraph>"),
        ]
        assert plan.to_json()["note"] == ["<paragraph>one</paragraph>", "<paragraph>two!</paragraph>"]
        assert plan.is_online
    assert len(shared.opened) == 1


def _clock(doc: pycrdt.Doc[pycrdt.XmlFragment]) -> int:
    return read_state_vector(doc.get_state())[doc.client_id]
