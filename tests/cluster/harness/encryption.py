"""Clusters of real processes with encryption.

keys = make_keys(tmp_path / "keys")                 # or the session's fixture `keys`
async with keys.cluster(tmp_path) as cluster: ...   # a `Cluster` with TLS; `plain=["a"]` gives a no key
set_keys(cluster, "a", keys.flags)                  # for its next start; () removes them
run("keys", "show", tmp_path / "a")
"""

from __future__ import annotations

import asyncio
import http.client
import os
import ssl
import subprocess
import sys
from contextlib import closing
from copy import replace
from dataclasses import dataclass
from pathlib import Path

from click.testing import CliRunner

from tallystick_node.cli import main
from tallystick_node.storage.encryption.master_keys import open_master_key
from tests.cluster.harness.cluster import Cluster

_KEY_FLAGS = ("--encryption-key", "--encryption-old-key", "--recovery-key")


@dataclass(frozen=True)
class Keys:
    """The files of `tallystick keys new`, and certificates for the nodes a to d and the client `client`."""

    folder: Path

    @property
    def setting(self):
        return f"file:{self.folder / 'master.key'}"

    @property
    def master(self):
        return open_master_key(self.setting)

    @property
    def public(self):
        return self.folder / "recovery.pub"

    @property
    def private(self):
        return self.folder / "recovery.key"

    @property
    def certs(self):
        return self.folder / "certs"

    @property
    def flags(self):
        return (f"--encryption-key={self.setting}", f"--recovery-key={self.public}")

    @property
    def tls_flags(self):
        """For commands that connect to the cluster."""
        stem = self.certs / "client-client"
        return (f"--tls-ca={self.certs / 'ca.pem'}", f"--tls-cert={stem}.pem", f"--tls-key={stem}-key.pem")

    def cluster(self, folder, *, node_ids=("a", "b", "c"), plain=(), **options):
        flags = {node_id: self.flags for node_id in node_ids if node_id not in plain}
        return Cluster(folder, node_ids=node_ids, certs=self.certs, node_flags=flags, **options)


def make_keys(folder):
    nodes = [f"--node={name}" for name in "abcd"]
    for arguments in (["keys", "new", str(folder)], ["certs", str(folder / "certs"), "--client=client", *nodes]):
        result = CliRunner().invoke(main, arguments, catch_exceptions=False)
        assert result.exit_code == 0, result.output
    return Keys(folder)


def set_keys(cluster, node_id, flags):
    """Replace the flags for encryption with which a node starts."""
    node = cluster.nodes[node_id]
    others = [flag for flag in node.plan.flags if not flag.startswith(_KEY_FLAGS)]
    node.plan = replace(node.plan, flags=(*others, *flags))


def serve_metrics(cluster, addresses):
    """Give each node of a cluster that hasn't started an HTTP port; return these by node."""
    ports = {node_id: next(addresses) for node_id in cluster.node_ids}
    for node_id, node in cluster.nodes.items():
        node.plan = replace(node.plan, flags=(*node.plan.flags, f"--http-address={ports[node_id]}"))
    return ports


async def metrics(keys, address):
    context = ssl.create_default_context(cafile=keys.certs / "ca.pem")
    context.load_cert_chain(keys.certs / "client-client.pem", keys.certs / "client-client-key.pem")
    host, port = address.split(":")

    def ask():
        with closing(http.client.HTTPSConnection(host, int(port), context=context, timeout=30)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read().decode()

    return await asyncio.to_thread(ask)


def run(*arguments, environment=None):
    """Run `tallystick` as a process."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("TALLYSTICK_")}
    return subprocess.run(
        [sys.executable, "-m", "tallystick_node.cli", *map(str, arguments)],
        env={**inherited, **(environment or {})},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
