"""An outbox whose file is created while no node answers."""

from __future__ import annotations

from pathlib import Path

import pytest

from tallystick import Unavailable, ops
from tallystick.testing import SimCluster
from tests.simulated.agents.test_outbox import online_again, run


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("how", ["new", "branch", "rebase"])
def test_the_first_start_may_be_offline(tmp_path: Path, how: str) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client:
            agent, path = client.agent("a"), tmp_path / "a.outbox"
            if how != "new":
                await agent.update({"old": True})
            cluster.partition(["clients"], cluster.node_ids)
            with pytest.raises(Unavailable, match="assume_new"):
                await agent.outbox(path).__aenter__()
            async with agent.outbox(path, assume_new=True) as box:
                assert (box.is_online, box.state) == (False, {})
                await box.append(ops.increment("/n"))
            async with agent.outbox(path) as box:
                await box.append(ops.increment("/n"))
                cluster.heal()
                if how == "new":
                    await online_again(box)
                elif branch := (await box.reconcile(on_interference=how)).branch:
                    assert await client.agent("a", branch=branch).get_state() == {"n": 2}
                assert not box.refused and not box.queued
            wanted = {"new": {"n": 2}, "branch": {"old": True}, "rebase": {"old": True, "n": 2}}[how]
            async with agent.outbox(tmp_path / "other", assume_new=True) as box:
                assert box.state == await agent.get_state() == wanted

    run(scenario)
