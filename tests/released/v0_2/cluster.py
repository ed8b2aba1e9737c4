"""A cluster with TLS, access rules, audit logs, a replaced member, and a compacted context with late edits.

Node a is plain, and b and c are encrypted. The data has no certificates: each check makes new ones for the same names.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import tallystick
from checking import WITHIN_S, Findings, command, connect, contents, equal, refused, until
from nodes import Nodes
from tallystick import RetentionPolicy, ops

FIRST_PORT = 23140
"""The stored data names the addresses, because a member was replaced."""

NAMESPACE = "crm"
MASTER_KEY = "--encryption-key=file:keys/master.key"
RECOVERY_KEY = "--recovery-key=keys/recovery.pub"

AUTHORS = {"ann": None, "bob": "5a" * 32, "eve": None}
"""The authors of late edits, each with the key of its local copy."""


class SecureNodes(Nodes):
    """The three nodes, and clients with the certificate of a name."""

    def __init__(self, folder: Path) -> None:
        flags = ["--audit", f"--archive=cold={folder / 'archive'}", "--retention-every-s=86400"]
        super().__init__(folder, cluster_id="released-0-2", first_port=FIRST_PORT, flags=flags)
        self.certs = folder / "certs"
        names = ("operator", "planner", "blocked", "stranger", *AUTHORS)
        command(folder, "certs", self.certs, "--host=127.0.0.1", *(f"--client={name}" for name in names))
        self.secret = dict(zip(("TALLYSTICK_TLS_CA", "TALLYSTICK_TLS_CERT", "TALLYSTICK_TLS_KEY"), self._files("client-operator"), strict=True))

    def _files(self, stem: str) -> list[str]:
        return [str(self.certs / name) for name in ("ca.pem", f"{stem}.pem", f"{stem}-key.pem")]

    def start(self, *node_ids: str) -> None:
        for node_id in node_ids or self.ids:
            flags = [f"--tls-{kind}={file}" for kind, file in zip(("ca", "cert", "key"), self._files(f"node-{node_id}"), strict=True)]
            flags += [MASTER_KEY, RECOVERY_KEY] if node_id != "a" else []
            super().start(node_id, flags=[*flags, f"--token-address={self.address(node_id, 2)}"])

    def wait(self, **options) -> list[dict]:
        return super().wait(within_s=WITHIN_S, **options)

    def client(self, name: str, **options) -> tallystick.Client:
        return connect(self.endpoints, namespace=NAMESPACE, tls=tallystick.TLS(*self._files(f"client-{name}")), **options)

    def author(self, name: str) -> tallystick.Client:
        return self.client(name, data_folder=self.folder / f"client-{name}", store_key=AUTHORS[name])

    def with_token(self, name: str) -> tallystick.Client:
        endpoints = ",".join(self.address(node_id, 2) for node_id in self.ids)
        return connect(endpoints, namespace=NAMESPACE, tls=tallystick.TLS(ca=self.certs / "ca.pem"), token=self.folder / f"{name}.token")

    def logged(self, node_id: str, event: str) -> list[dict]:
        lines = (self.folder / f"{node_id}.log").read_text().split("\n")[:-1]
        return [json.loads(line) for line in lines if f'"event": "{event}"' in line]


async def write(folder: Path) -> None:
    (folder / "archive").mkdir()
    command(folder, "keys", "new", "keys")
    nodes = SecureNodes(folder)
    try:
        nodes.start()
        nodes.wait()
        nodes.stop("c")
        shutil.copytree(folder / "c", folder / "older-c")
        nodes.start("c")
        _write_rules(nodes)
        await _write_logs(nodes)
        await _replace_c(nodes)
        await _write_late_edits(nodes)
        nodes.stop()
    finally:
        nodes.kill()
    (folder / "audit-heads.json").write_text(json.dumps({node_id: nodes.logged(node_id, "audit_head")[-1]["head"] for node_id in nodes.ids}))
    shutil.rmtree(nodes.certs)
    for node_id in nodes.ids:
        (folder / f"{node_id}.log").unlink()


def _write_rules(nodes: SecureNodes) -> None:
    nodes.tallystick("access", "enable", "--dry-run")
    nodes.tallystick("access", "grant", "*", "read,write", NAMESPACE, "--agent={me}/*")
    for name in AUTHORS:
        nodes.tallystick("access", "grant", name, "read,write", NAMESPACE, "--context=plan")
    for name in ("robot", "blocked"):
        (nodes.folder / f"{name}.token").write_text(nodes.tallystick("access", "token", name, "--days=36500"))
    nodes.tallystick("access", "revoke", "blocked")
    nodes.tallystick("access", "enable")


async def _write_logs(nodes: SecureNodes) -> None:
    nodes.tallystick("member", "transfer-leadership", "b")  # The leader writes the archive, and only an encrypted one encrypts it.
    async with nodes.client("operator") as client:
        for number in range(20):
            await client.agent("planner/1").append(ops.append("/done", number))
        await client.retention.set(RetentionPolicy(max_mutations=5, archive="cold"))
        assert [each async for each in client.retention.run() if each.archived_to]
        await client.retention.set(RetentionPolicy())
        # An erasure drops the older journal, so the replaced node needs a snapshot.
        await client.agent("erased").append(ops.set("/private", True))
        assert (await client.agent("erased").erase()).is_complete
    nodes.tallystick("agent", "export", "planner/1", "export.enc", "-n", NAMESPACE, MASTER_KEY, RECOVERY_KEY)


async def _replace_c(nodes: SecureNodes) -> None:
    """Let c return with an older copy of its folder, and replace it."""
    nodes.stop("c")
    shutil.rmtree(nodes.folder / "c")
    (nodes.folder / "older-c").rename(nodes.folder / "c")
    nodes.start("c")
    await until(lambda: nodes.logged("c", "data_lost"), "node c is refused")
    nodes.tallystick("member", "replace", "c", within_s=WITHIN_S)
    nodes.wait()
    assert nodes.logged("c", "snapshot_installed") and nodes.logged("c", "data_folder_kept")


def _edit(plan, name: str, word: str) -> None:
    plan.counter("edits").add(1)
    plan.map("by")[name] = word
    plan.text("notes").append(f"{name} {word}\n")
    plan.list("order").append(f"{name} {word}")


async def _write_late_edits(nodes: SecureNodes) -> None:
    """Leave an edit of the generation before the compaction in each author's local copy."""
    for name in AUTHORS:
        async with nodes.author(name) as client, client.context("plan") as plan:
            _edit(plan, name, "early")
            plan.map("by")["removed"] = name
            del plan.map("by")["removed"]
            await plan.flush()
    nodes.stop()
    for name in AUTHORS:
        async with nodes.author(name) as client, client.context("plan") as plan:
            _edit(plan, name, "late")
            if name == "ann":
                del plan.list("order")[0]
            await plan.flush(ack="disk")
    nodes.start()
    nodes.wait()
    async with nodes.client("operator") as client:
        await client.stored_context("plan").compact()
        async with client.context("plan") as plan:
            _edit(plan, "operator", "afterwards")
            await plan.flush()
    # The edit of eve arrives now, but her copy does not learn that, as if the acknowledgement were lost.
    copy = nodes.folder / "client-eve"
    shutil.copytree(copy, nodes.folder / "unacknowledged")
    async with nodes.author("eve") as client, client.context("plan") as plan:
        await plan.flush()
    shutil.rmtree(copy)
    (nodes.folder / "unacknowledged").rename(copy)
    async with nodes.client("operator") as client:
        await _contexts_equal(client)


async def _contexts_equal(client: tallystick.Client) -> None:
    async def are_equal() -> bool:
        return (await client.verify_contexts(deep=True)).equal

    await until(are_equal, "all nodes have the same contexts")


async def use(folder: Path, found: Findings) -> None:
    command(folder, "verify", "export", "export.enc", "--recovery-key=keys/recovery.key")
    command(folder, "verify", "export", *sorted((folder / "archive").rglob("*.jsonl.gz.enc")), "--payloads=archive", MASTER_KEY)
    nodes = SecureNodes(folder)
    try:
        await _refuse_former_folder(nodes)
        nodes.start("c")
        nodes.wait()
        async with nodes.client("operator") as client:
            found.see("cluster: the contents", await contents(client))
            found.see("cluster: the access rules", (await client.access.get()).document)
            await _use_rules(nodes)
            await _deliver_late_edits(nodes, client, found)
        status = nodes.wait()
        equal(len({node["state_digest"] for node in status}), 1)
        equal({node["node_id"]: node["encryption"] for node in status}, {"a": "off", "b": "on", "c": "on"})
        nodes.stop()
    finally:
        nodes.kill()
    for node_id, head in json.loads((folder / "audit-heads.json").read_text()).items():
        for event in ("member_logs_dropped", "audit_files_changed", "state_put_aside", "contexts_put_aside"):
            equal(nodes.logged(node_id, event), [])
        newest = nodes.logged(node_id, "audit_head")[-1]["head"]
        command(folder, "verify", "audit", f"{node_id}/audit", f"--head={head}", f"--head={newest}")


async def _refuse_former_folder(nodes: SecureNodes) -> None:
    """Start c on the folder that it had just before its replacement.

    `replaced.json` makes it start empty, and `member-logs.json` tells the others that it had more since.
    """
    c, aside = nodes.folder / "c", nodes.folder / "c-aside"
    c.rename(aside)
    (former,) = aside.glob("replaced-*")
    shutil.copytree(former, c)
    shutil.copy(aside / "replaced.json", c)
    nodes.start()
    await until(lambda: nodes.logged("c", "data_lost") or any(each.poll() is not None for each in nodes.running.values()), "node c is refused")
    nodes.wait(among="ab")
    assert (c / former.name / "identity.json").exists(), "node c did not finish its replacement"
    nodes.kill("c")
    shutil.rmtree(c)
    aside.rename(c)


async def _use_rules(nodes: SecureNodes) -> None:
    async with nodes.client("planner") as client:
        await client.agent("planner/1").append(ops.append("/done", 20))
        equal(await client.agent("planner/1").get_state(), {"done": list(range(21))})
    async with nodes.with_token("robot") as client:
        await client.agent("robot/1").append(ops.set("/n", 1))
    async with nodes.client("stranger") as client:
        await refused(client.agent("planner/1").read(), "DENIED")
    async with nodes.client("blocked") as client:
        await refused(client.agent("blocked/1").read(), "UNAUTHENTICATED")
    async with nodes.with_token("blocked") as client:
        await refused(client.agent("blocked/1").read(), "UNAUTHENTICATED")


async def _deliver_late_edits(nodes: SecureNodes, operator: tallystick.Client, found: Findings) -> None:
    for name in AUTHORS:
        async with nodes.author(name) as client, client.context("plan") as plan:
            await plan.flush()
    await _contexts_equal(operator)
    shown = await operator.stored_context("plan").to_json()
    edits = [f"{name} {word}" for name in AUTHORS for word in ("early", "late")] + ["operator afterwards"]
    equal(shown["edits"], len(edits))
    equal(sorted(shown["notes"].splitlines()), sorted(edits))
    equal(sorted(shown["order"]), sorted(set(edits) - {"ann early"}))
    found.see("cluster: the context after its late edits", shown)
