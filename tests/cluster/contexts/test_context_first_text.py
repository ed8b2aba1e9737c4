"""Agents that open a new document with the same initial text get it only once, even if some were offline."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest

import tallystick
from tallystick.testing import LocalCluster
from tallystick.testing.wait import eventually

SEED = {"notes": "The plan:\n"}
DEADLINE_S = 30.0


@pytest.mark.long
async def test_the_first_text_is_there_once(tmp_path: Path) -> None:
    async with (
        LocalCluster(nodes=3, folder=tmp_path / "cluster") as cluster,
        tallystick.connect(cluster.endpoints, namespace="demo", actor="ann", data_folder=tmp_path / "ann") as ann,
        cluster.connect(actor="bob") as bob,
    ):
        async with ann.context("plan", seed=SEED) as one, bob.context("plan", seed=SEED) as two:
            one.text("notes").append("first ann\n")
            two.text("notes").append("then bob\n")
            await one.flush()
            await two.flush()

        async with ann.context("plan", seed=SEED) as one:  # from its disk, then from the nodes

            async def has_both() -> bool:
                notes = str(one.to_json()["notes"])
                return notes.count("The plan") == 1 and "ann" in notes and "bob" in notes

            await eventually(has_both, within_s=DEADLINE_S, what="both texts")

        await bob.delete_context("plan")  # while ann's copy is closed
        async with bob.context("plan", seed=SEED) as two:
            two.text("notes").append("anew\n")
            await two.flush()
        with suppress(tallystick.NotFound):  # ann's copy is of the deleted document, and may be refused
            async with ann.context("plan", seed=SEED) as one:
                await one.flush()
        async with bob.context("plan") as two:
            assert two.to_json()["notes"] == "The plan:\nanew\n"
