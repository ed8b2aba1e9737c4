"""Numbers that a double doesn't hold, such as ids of 64 bits: they come back as they were written, or are refused."""

from __future__ import annotations

import json
from typing import cast

import pytest

from tallystick import Invalid, ops
from tallystick.testing import SimCluster
from tallystick_node.cli.agent.show import _show
from tallystick_node.cli.connection import Connection
from tests.simulated.harness.cli import Simulated

NUMBERS = (2**53 + 1, 1749667779000, 2**63 - 1, 2**63, 2**64 - 1, -(2**63), 0.1 + 0.2, 5e-324, 1e22, 1.0, -0.0)


def test_numbers_come_back_as_they_were_written(capsys: pytest.CaptureFixture[str]) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            for place, number in enumerate(NUMBERS):
                agent = client.agent(f"n{place}")
                await agent.append(ops.replace({"v": number}))
                assert repr((await agent.read()).state["v"]) == repr(number)
                assert repr(await agent.step("s", lambda number=number: number)) == repr(number)
                await _show(cast("Connection", Simulated(cluster)), f"n{place}", "main", None, None, None)
                assert repr(json.loads(capsys.readouterr().out)["state"]["v"]) == repr(number)

    with SimCluster(nodes=1, seed=14) as cluster:
        cluster.run(scenario)


@pytest.mark.parametrize(
    ("start", "by", "total"), [(2**53, 1, 2**53 + 1), (2**63 - 1, 1, 2**63), (2**64 - 1, 1, None), (-(2**63), -1, None)]
)
def test_sums_are_right_or_refused(start: int, by: int, total: int | None) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("adder")
            await agent.append(ops.set("/n", start))
            if total is None:
                with pytest.raises(Invalid):
                    await agent.append(ops.increment("/n", by))
            else:
                await agent.append(ops.increment("/n", by))
            assert (await agent.read()).state == {"n": start if total is None else total}

    with SimCluster(nodes=1, seed=14) as cluster:
        cluster.run(scenario)
