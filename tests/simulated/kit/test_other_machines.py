"""A seed repeats on another machine."""

from __future__ import annotations

from tallystick.testing import SimCluster


async def do_nothing_anywhere(agent):
    pass


def test_the_trace_of_a_run_does_not_depend_on_the_host(monkeypatch):
    async def scenario(cluster):
        async with cluster.connect() as client:
            await client.agent("a").run(do_nothing_anywhere)

    def trace_on(host):
        monkeypatch.setattr("socket.gethostname", lambda: host)
        with SimCluster(nodes=1, seed=1) as cluster:
            cluster.run(scenario)
            return cluster.trace_hash

    assert trace_on("short") == trace_on("a-much-longer-name")
