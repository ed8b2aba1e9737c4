"""A client continues under its writer id when it opens a context again, wherever that is safe."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tallystick import Client, Unavailable
from tallystick.contexts import writer_ids
from tallystick.testing import SimCluster
from tests.simulated.contexts.scenarios import forgotten, play

pytestmark = pytest.mark.slow


async def count(client: Client, store: Path | None = None, name: str = "usage") -> int:
    async with client.context(name, store=store) as usage:
        usage.counter("requests").add(1)
        return usage.writer


async def total(client: Client) -> object:
    return await client.stored_context("usage").to_json()


@pytest.mark.parametrize("has_store", [False, True])
def test_requests_one_after_another_share_an_id(tmp_path: Path, *, has_store: bool) -> None:
    async def scenario(cluster: SimCluster) -> None:
        store = tmp_path / "usage" if has_store else None
        async with cluster.connect() as client, cluster.connect() as other:
            writers = {await count(client, store) for _ in range(5)}
            assert len(writers) == 1
            assert await count(other) not in writers
            async with client.context("usage") as one, client.context("usage") as two:
                assert len({one.writer, two.writer} & writers) == 1
            await cluster.wait_equal()
            assert await total(client) == {"requests": 6}

    play(scenario, nodes=3)


def test_a_continued_id_is_not_taken_for_a_copy_and_its_presence_is_seen() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client, cluster.connect() as other, other.context("usage") as theirs:
            writer = await count(client)
            for number in range(3):
                async with client.context("usage") as usage:
                    usage.presence.set({"request": number})
                    await cluster.sleep(1)
                    assert [each.state for each in await theirs.presence.others()] == [{"request": number}]
            async with client.context("usage") as usage:
                await cluster.restart("a")
                await cluster.sleep(5)
                assert usage.writer == writer

    play(scenario)


def test_an_id_is_given_up_unless_the_document_has_exactly_its_edits(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(name="ann", timeout_s=3) as client:
            first = await count(client, tmp_path / "usage")
            assert await count(client) == first
            second = await count(client, tmp_path / "usage")  # the store lacks the last edit of the id
            assert second != first
            async with forgotten(cluster):
                assert await count(client) == second
            third = await count(client)
            assert third != second
            with pytest.raises(Unavailable):  # noqa: PT012
                async with client.context("usage") as usage:
                    cluster.cut("a", "ann")
                    usage.counter("requests").add(1)
            cluster.heal()
            fourth = await count(client)
            assert fourth != third
            await client.stored_context("usage").compact()
            assert await count(client) != fourth
            assert await total(client) == {"requests": 7}

    play(scenario)


def test_copies_of_a_process_draw_new_ids_and_few_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            writers = [await count(client)]
            with monkeypatch.context() as forked:
                forked.setattr(writer_ids, "getpid", lambda: os.getpid() + 1)
                writers.append(await count(client))
            writers.append(await count(client))
            later_ms = client.runtime.unix_ms() + 60_000
            monkeypatch.setattr(type(client.runtime), "unix_ms", lambda _: later_ms)
            writers.append(await count(client))
            monkeypatch.setattr(writer_ids, "KEPT_WRITERS", 1)
            await count(client, name="other")
            writers.append(await count(client))
            assert len(set(writers)) == 5

    play(scenario)
