"""Random writer ids: a replica can edit after every start, with or without a node, and from copies of its store."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tallystick import Client
from tallystick.contexts import context as context_module
from tallystick.contexts.writer_ids import draw, is_drawn
from tests.unit.client.contexts.fake_node import Shared, served
from tests.unit.client.contexts.test_sync_link import nowhere


@pytest.fixture
def shared() -> Shared:
    return Shared()


@pytest.fixture
async def client(shared: Shared, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Client]:
    monkeypatch.setattr(context_module, "OFFLINE_AFTER_S", 0.1)
    async with served(shared) as client:
        yield client


async def test_each_start_can_edit_after_one_that_only_read(shared: Shared, client: Client, tmp_path: Path) -> None:
    store, writers = tmp_path / "plan.db", set()
    async with client.context("plan", store=store) as plan:
        assert plan.to_json() == {}
    async with nowhere(client) as alone:
        for day in range(6):
            async with alone.context("plan", store=store) as plan:
                plan.list("tasks").append(day)
                await plan.flush(ack="disk")
                writers.add(plan.writer)
    async with client.context("plan", store=store) as plan:
        plan.list("tasks").append("home")
        await plan.flush()
        assert plan.list("tasks").items() == [0, 1, 2, 3, 4, 5, "home"]
    assert len(writers) == 6
    assert all(is_drawn(writer) for writer in writers)


async def test_a_copy_of_a_store_that_comes_back_later_repeats_nothing(
    shared: Shared, client: Client, tmp_path: Path
) -> None:
    store = tmp_path / "plan.db"
    async with client.context("plan", store=store) as plan:
        plan.text("tasks").append("begin ")
    async with nowhere(client) as alone, alone.context("plan", store=store) as plan:
        plan.text("tasks").append("away ")
        await plan.flush(ack="disk")
    copy = store.read_bytes()
    words = ["away", "begin"]
    for word in ("home", "again"):
        async with client.context("plan", store=store) as plan:
            plan.text("tasks").append(f"{word} ")
            await plan.flush()
            words.append(word)
            # Words of two replicas that had not heard of each other stand in any order.
            assert sorted(str(plan.text("tasks")).split()) == sorted(words)
        store.write_bytes(copy)
    assert str(shared.doc.get("tasks", type=type(plan.doc["tasks"]))).count("away") == 1


def test_an_id_that_the_document_has_is_not_drawn() -> None:
    keys = iter(["0" * 32, "0" * 31 + "1"])
    assert draw(lambda: next(keys), {2**36}) == 2**36 + 1
