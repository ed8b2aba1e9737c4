"""A local cluster works whatever the test does with its event loop, and its blocking form has the same faults."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import tallystick
from tallystick import Unavailable, Undecided, ops
from tallystick.testing import LocalCluster, eventually
from tallystick.testing.link_rules import End

BRIEF_S = 0.3


async def test_the_loop_that_opened_the_cluster_may_stand_still():
    async def from_another_loop():
        async with cluster.connect(name="booker") as client:
            await cluster.drop("clients", await cluster.wait_for_leader())
            await client.agent("x").append(ops.increment("/n"))

    before = set(threading.enumerate())
    async with LocalCluster(nodes=2, flags=["--no-contexts"]) as cluster:
        with tallystick.sync.connect(cluster.endpoints, namespace="demo", timeout_s=60) as blocking:
            blocking.agent("x").append(ops.increment("/n"))
            with ThreadPoolExecutor(1) as pool:
                pool.submit(asyncio.run, from_another_loop()).result()
            assert blocking.agent("x").read().state == {"n": 2}
    assert not [thread for thread in set(threading.enumerate()) - before if thread.name == "tallystick"]


@pytest.mark.long
def test_faults_of_a_named_blocking_client_with_tls(monkeypatch):
    for name in ("TALLYSTICK_TRANSPORT", "TALLYSTICK_CLIENT_FRAMES_ADDRESS"):
        monkeypatch.delenv(name, raising=False)
    cluster = LocalCluster(nodes=1, flags=["--no-contexts"], token_ports=True).sync()
    with cluster, cluster.connect(name="booker") as booker, cluster.connect_via("a") as beside:

        def write(client, **options):
            return client.agent("x").append(ops.increment("/n"), **options)

        def cannot_write():
            with pytest.raises((Unavailable, Undecided)):
                booker.agent("lost").append(ops.increment("/n"), timeout_s=BRIEF_S)

        async def has_both_connections():
            booker.agent("x").read()  # a client opens its TCP connection after a few calls
            return len(cluster._inner.links._links[End("clients", "booker"), End("a")]._connections) == 2

        write(booker)
        asyncio.run(eventually(has_both_connections, within_s=20, what="gRPC and TCP on the client's own link"))
        with cluster.partitioned(["clients"], ["a"]):
            cannot_write()
            write(beside)
        cluster.cut("booker", "a")
        cannot_write()
        cluster.mend("booker", "a")
        cluster.lose("a", "booker", 1)
        cannot_write()
        cluster.lose("a", "booker", 0)
        cluster.drop("booker", "a")
        write(booker)
        cluster.delay("a", "booker", 0.2, 0.1)
        before_s = cluster.now_s
        write(booker)
        assert cluster.now_s - before_s >= 0.1
        cluster.heal()
        cluster.fail_next(client="booker", after_effect=True)
        assert write(booker).replayed
        cluster.power_cut("a")
        cluster.start("a")
        cluster.rolling_restart()
        assert booker.agent("x").read().state == {"n": 5}
