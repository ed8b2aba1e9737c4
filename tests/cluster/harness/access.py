"""A cluster with TLS for tests of access rules: certificates for any name, and rules that all nodes have applied.

    from tests.cluster.harness.access import access_cluster, cluster  # noqa: F401 - fixtures
    pytestmark = pytest.mark.asyncio(loop_scope="module")

    async def test_reader(cluster):
        await cluster.set_rules(grant("ann", "read", cluster.namespace, agents=["a/*"]))
        async with cluster.connect_as("ann") as ann:
            ...

`connect()` and the cluster's own status calls use the certificate `ADMIN`, which is in `access_admins` of each node.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import grpc
import pytest
import pytest_asyncio

from tallystick import Client
from tallystick_node.cli.certs import certs
from tests.cluster.harness.cluster import Cluster

ADMIN = "client"


def grant(to: str | Iterable[str], may: str | Iterable[str], namespace: str | None = None, **named: Any) -> dict:
    """A grant of an access document. `named`: `agents` and `contexts`."""
    to, may = ([each] if isinstance(each, str) else list(each) for each in (to, may))
    return {"to": to, "may": may, **({} if namespace is None else {"namespace": namespace}), **named}


def make_certs(folder: Path, *clients: str, node_ids: Sequence[str] = ("a", "b", "c")) -> Path:
    """Runs `tallystick certs`, which keeps the files that exist."""
    names = [*(f"--node={name}" for name in node_ids), *(f"--client={name}" for name in clients)]
    with contextlib.redirect_stdout(io.StringIO()):
        certs.main([str(folder), *names], standalone_mode=False)
    return folder


class AccessCluster(Cluster):
    """See the module. Arguments are those of `Cluster`."""

    def __init__(
        self,
        folder: Path,
        *,
        node_ids: Sequence[str] = ("a", "b", "c"),
        **options: Any,
    ) -> None:
        self.certs = make_certs(folder / "certs", ADMIN, node_ids=node_ids)
        super().__init__(folder, node_ids=node_ids, certs=self.certs, **options)

    def certificate(self, name: str) -> tuple[Path, Path]:
        """The certificate and the key of a client, made when they are first needed."""
        cert, key = self.certs / f"client-{name}.pem", self.certs / f"client-{name}-key.pem"
        if not cert.exists():
            make_certs(self.certs, name, node_ids=self.node_ids)
        return cert, key

    def connect_as(self, name: str, namespace: str | None = None, **options: Any) -> Client:
        """A client with the certificate of this name; `options` as for `connect`."""
        self.certificate(name)
        return self.connect(namespace, client_cert=name, **options)

    def channel(self, name: str | None, endpoint: str) -> grpc.aio.Channel:
        """A gRPC channel with the certificate of this name, or with none."""
        cert, key = (None, None) if name is None else (path.read_bytes() for path in self.certificate(name))
        credentials = grpc.ssl_channel_credentials((self.certs / "ca.pem").read_bytes(), key, cert)
        return grpc.aio.secure_channel(endpoint, credentials)

    async def set_rules(
        self,
        *grants: Mapping[str, Any],
        mode: str = "enforce",
        blocked: Iterable[str] = (),
        tokens: Mapping[str, Any] | None = None,
    ) -> None:
        """Replaces the rules, and returns when the running nodes have applied them."""
        document = {"format": 1, "mode": mode, "grants": list(grants), "blocked": list(blocked), "tokens": tokens or {}}
        async with self.connect() as admin:
            await admin.access.set(document, expected=(await admin.access.get()).revision)
        await self.wait_equal(among=[status.node_id for status in await self.statuses()])


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def access_cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[AccessCluster]:
    """Three nodes for all tests of a module."""
    async with AccessCluster(tmp_path_factory.mktemp("access")) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(access_cluster: AccessCluster) -> AccessCluster:
    """The module's cluster, with a new namespace. It still has the rules of the test before."""
    return await access_cluster.begin()
