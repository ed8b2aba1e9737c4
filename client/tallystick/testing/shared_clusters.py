"""Clusters that serve one test after the other. Each test gets a namespace, and finds the cluster without faults."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import re
import secrets
from collections.abc import Callable, Iterator
from typing import Any, Final, cast

from tallystick import Client, Consistency, Reason, TallystickError
from tallystick._blocking.portal import Portal
from tallystick.testing.local_cluster import LocalCluster
from tallystick.testing.node_process import LocalClusterError
from tallystick.testing.sync_cluster import SyncLocalCluster
from tallystick.testing.wait import eventually

CLUSTERS_KEPT: Final = 3
"""A process keeps this many shared clusters with different arguments. The one that was used longest ago is closed."""
HEAL_S: Final = 20.0
"""A cluster that is not well this long after a test is replaced."""
NAMESPACE_CHARS: Final = 40
"""A namespace has this much of the test's name."""

_CONNECTS: Final = {"connect": 0, "connect_via": 1}
"""The methods that make clients, with the position of their argument `namespace`."""


class SharedCluster:
    """A running cluster, with its asyncio and its blocking form."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self._stack = contextlib.ExitStack()
        self.blocking = self._stack.enter_context(cluster.sync())
        try:
            self._portal = Portal()
            self._stack.callback(self._portal.close, functools.partial(asyncio.sleep, 0))
            self._node_ids = cluster.node_ids
            self._setup = self._portal.run(self._read_setup())
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Stop the nodes."""
        self._stack.close()

    def heal(self) -> bool:
        """End all faults. Return whether the cluster is as it began, apart from its data."""
        # The cluster's time never goes back: clocks that were wrong may have moved it, and so the ends of leases.
        if self.cluster.node_ids != self._node_ids or self.cluster.timeline.has_had("jump_clock"):
            return False
        try:
            return self._portal.run(asyncio.wait_for(self._heal(), HEAL_S))
        except AssertionError, LocalClusterError, TallystickError, TimeoutError:
            return False

    async def _heal(self) -> bool:
        cluster = self.cluster
        await cluster.heal()
        await cluster.links.forget_clients()
        if cluster.timeline.has_had("fill_disk"):
            for node_id in cluster.node_ids:
                await cluster.heal_disk(node_id)
        await cluster.resume(*(name for name, node in cluster.nodes.items() if node.is_running))
        if down := [name for name, node in cluster.nodes.items() if not node.is_running]:
            await cluster.start(*down)
        await cluster.wait_for_leader()
        if await self._read_setup() != self._setup:
            return False
        await cluster.wait_equal()
        return await eventually(self._has_room, within_s=HEAL_S, what="the nodes notice the free space")

    async def _has_room(self) -> bool:
        return all(Reason.DISK_FULL not in status.alarms for status in await self.cluster.statuses())

    async def _read_setup(self) -> object:
        """Return what a test may change for all namespaces: the members and the access rules."""
        cluster = self.cluster
        async with Client(
            [node.plan.client_address for node in cluster.nodes.values()],
            namespace="observer",
            tls=cluster._tls,  # noqa: SLF001
            consistency=Consistency.LINEARIZABLE,
            timeout_s=HEAL_S,
            actor="",
        ) as client:
            members = {(member.node_id, member.is_learner) for member in await client.members.list()}
            has_identities = cluster.ca_file is not None  # rules need them
            return members, (await client.access.get()).document if has_identities else None


class SharedClusters:
    """The shared clusters of this process, by their arguments."""

    def __init__(self) -> None:
        self._clusters: dict[str, SharedCluster] = {}

    @contextlib.contextmanager
    def use(self, key: str, make: Callable[[], LocalCluster]) -> Iterator[SharedCluster]:
        """Lend the cluster of this key to a test. Afterwards heal it, or else close it."""
        shared = self._clusters.pop(key, None)
        if shared is None:
            if len(self._clusters) >= CLUSTERS_KEPT:
                self._clusters.pop(next(iter(self._clusters))).close()
            shared = SharedCluster(make())
        timeline = shared.cluster.timeline
        timeline.is_in_use = True
        is_well = False
        try:
            yield shared
            is_well = shared.heal()
        finally:
            if is_well:
                timeline.is_in_use = False
                self._clusters[key] = shared
            else:
                shared.close()

    def close(self) -> None:
        """Stop all clusters."""
        with contextlib.ExitStack() as stack:
            while self._clusters:
                stack.callback(self._clusters.popitem()[1].close)


def new_namespace(test_name: str) -> str:
    """Return a namespace that no other test has, nor another run of this one."""
    return f"{re.sub(r'[^A-Za-z0-9_-]+', '-', test_name)[:NAMESPACE_CHARS].strip('-')}-{secrets.token_hex(4)}"


def in_namespace[ClusterT: (LocalCluster, SyncLocalCluster)](cluster: ClusterT, namespace: str) -> ClusterT:
    """Return the cluster with `namespace` as an attribute, and as the default of its clients."""
    return cast("ClusterT", _InNamespace(cluster, namespace))


class _InNamespace:
    def __init__(self, cluster: object, namespace: str) -> None:
        self._cluster = cluster
        self.namespace = namespace

    def __repr__(self) -> str:
        return f"<shared {type(self._cluster).__name__}, namespace={self.namespace!r}>"

    @property  # type: ignore[misc]
    def __class__(self) -> type:  # for `isinstance`
        return type(self._cluster)

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._cluster, name)
        if name not in _CONNECTS:
            return member

        @functools.wraps(member)
        def connect(*args: object, **kwargs: object) -> object:
            if len(args) <= _CONNECTS[name]:
                kwargs.setdefault("namespace", self.namespace)
            return member(*args, **kwargs)

        return connect
