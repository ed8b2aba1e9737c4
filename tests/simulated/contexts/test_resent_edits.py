"""A replica gives the cluster the edits that it has lost."""

from __future__ import annotations

from pathlib import Path

import pytest

from tallystick.testing import SimCluster
from tests.simulated.contexts.scenarios import forgotten, play

pytestmark = pytest.mark.slow


def test_edits_of_all_writers_come_back_and_their_authors_can_go_on(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(actor="ann") as anns, cluster.connect(actor="bob") as bobs:
            async with anns.context("plan") as ann:
                ann.text("notes").append("one ")
                await ann.flush()
                async with forgotten(cluster):
                    async with bobs.context("plan", store=tmp_path / "bob") as bob:
                        bob.text("notes").append("two ")
                        for number in range(3):  # more than one message holds
                            bob.map("files")[str(number)] = "x" * 400_000
                        await bob.flush()
                        writer = bob.writer
                    await cluster.sleep(1)
                ann.text("notes").append("three ")
                await ann.flush()
            async with bobs.context("plan", store=tmp_path / "bob") as bob:
                bob.text("notes").append("four")
                await bob.flush()
                assert bob.writer == writer
                assert await anns.stored_context("plan").to_json() == bob.to_json()
                assert str(bob.text("notes")) == "one two three four"
                assert {edit.actor async for edit in bob.history() if edit.cause == "resent"} == {"ann"}

    play(scenario)


def test_a_lost_deletion_comes_back_although_nothing_is_edited() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client, client.context("plan") as plan:
            plan.map("keys").update(kept=1, revoked=2)
            await plan.flush()
            async with forgotten(cluster):
                del plan.map("keys")["revoked"]
                await plan.flush()
            await cluster.sleep(20)
            assert await client.stored_context("plan").to_json() == {"keys": {"kept": 1}}

    play(scenario)


def test_nothing_is_sent_again_after_an_ordinary_time_offline(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client, client.context("plan") as plan:
            plan.map("keys").update({str(number): 0 for number in range(100)})
            await plan.flush()
            await cluster.stop("a")
            plan.map("keys")["0"] = 1
            await cluster.start("a")
            for number in range(100):  # so that some edit is on its way during the comparison
                del plan.map("keys")[str(number)]
                await cluster.sleep(0.1)
            await plan.flush()
            assert "resent" not in {edit.cause async for edit in plan.history()}

    play(scenario)
    assert "lacked edits" not in caplog.text
