"""A restored store gives out no fencing token that is lower than one from after its backup."""

from __future__ import annotations

import pytest

import tallystick
from tests.cluster.harness.backup import tallystick as run


async def epochs(store):
    async with tallystick.connect(store) as client:
        async with client.agent("payer").lease() as lease:
            found = [lease.epoch]
        async with client.context("plan") as plan:
            for task in ("pay", "mail"):
                async with await plan.board("tasks").claim(task, ttl_s=30) as claim:
                    await claim.renew()
                    found.append(claim.epoch)
    return found


@pytest.mark.long
async def test_epochs_of_leases_and_claims_grow_with_each_restore_of_one_backup(tmp_path):
    async with tallystick.connect(tmp_path / "old") as client:
        async with client.context("plan"):
            pass
        await run("backup", tmp_path / "night.tar", "-e", tmp_path / "old")
        given = await epochs(tmp_path / "old")
    for name in ("first", "second"):
        await run("restore", tmp_path / "night.tar", "--store", tmp_path / name)
        before, given = given, await epochs(tmp_path / name)
        assert max(before) < min(given) <= given[1] < given[2] < 2**53
