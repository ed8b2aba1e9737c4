"""The check of merges expects exactly what the manual says of a value that was deleted before its merge was undone."""

import pytest

from tallystick import ops
from tallystick.testing import SimCluster
from tests.seeds.features.merges import NAMESPACE, MergeRecords, broken


@pytest.mark.parametrize("is_merged_back", [False, True])
def test_a_deletion_outlasts_an_undone_merge_only_if_the_other_branch_has_that_merge(is_merged_back):
    async def scenario(cluster):
        async with cluster.connect(NAMESPACE) as client:
            main = client.agent("pair")
            await main.append(ops.set("/items", {}))
            other = await main.fork("b")
            await other.append(ops.set("/items/x", 1), cause="add:x")
            merged = (await main.history.merge("b")).appended
            if is_merged_back:
                await other.history.merge("main")
            await main.append(ops.delete("/items/x"), cause="delete:x")
            await main.history.revert(merged.seq)
            await main.history.merge("b")
            assert (await main.read()).state == {"items": {} if is_merged_back else {"x": 1}}
            assert not await broken(cluster, MergeRecords(), ["a"])
            await main.append(ops.set("/items", {"x": 1} if is_merged_back else {}))
            assert await broken(cluster, MergeRecords(), ["a"])

    with SimCluster(nodes=1) as cluster:
        cluster.run(scenario)
