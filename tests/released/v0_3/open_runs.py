"""A cluster with the open runs of `scenarios.py`, and with a trimmed and a compacted context.

Node c was stopped before the first run. So a and b open a state database of 0.3.0, while c applies the commands of 0.3.0
itself, and must reach the same state.

Timers and the removal of ended runs follow the clocks of the nodes. Those are set to a fixed day, so the date of a check
doesn't matter.
"""

from __future__ import annotations

import contextlib
import shutil
import sqlite3
import sys
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import tallystick
from checking import WITHIN_S, Findings, connect, contents, equal, until
from cluster import _contexts_equal, _edit
from make_data import NOWHERE
from nodes import Nodes
from reading import short
from scenarios import KEY, SOURCES, driven, working
from tallystick.testing.node_machine import NodeMachine

FIRST_PORT = 23540
NAMESPACE = "runs"
WRITTEN = datetime(2026, 1, 31, 12, tzinfo=UTC)
OPENED = WRITTEN + timedelta(hours=2)
WAIT_S = 3600

UNREADABLE = ("caught-timeouts", "failed-by-timeout")
"""0.3.0 stored the errors of these scenarios, but can't read them. Every later version has to."""

RUN_FIELDS = """agent id workflow status parent schedule actor created due started ended behind wants_message questions awaited
worker recoveries retries usage steps_prefix arguments result error"""
FIELDS = {
    "RunInfo": RUN_FIELDS,
    "OutputEvent": "seq kind value step attempt",
    "ScheduleInfo": "agent name workflow cron timezone due last_run",
    "Question": "id agent run value response_schema asked_unix_ms",
    "Step": "name status attempt result preview duration_s",
}
"""The attributes that are compared. `contents` has the others of a step."""


def nodes_at(folder: Path, date: datetime, cluster_id: str = "released-0-3", first_port: int = FIRST_PORT, ids: str = "abc") -> Nodes:
    nodes = Nodes(folder, cluster_id=cluster_id, first_port=first_port, ids=ids)
    for node_id in nodes.ids:
        machine = NodeMachine(folder / "clocks" / node_id, folder / node_id)
        machine.set_clock(date.timestamp() - time.time())
        nodes.variables[node_id] = machine.prepare()
    return nodes


def author(folder: Path, endpoints: str) -> tallystick.Client:
    return connect(endpoints, namespace=NAMESPACE, actor="ann", data_folder=folder / "client-ann")


async def write(folder: Path) -> None:
    nodes, found = nodes_at(folder, WRITTEN), Findings(None)
    try:
        nodes.start()
        nodes.wait()
        await _write_contexts(nodes)
        nodes.stop("c")
        async with working(sys.executable, folder, "first", nodes.endpoints, NAMESPACE, ttl_s=10):
            await driven(found, sys.executable, folder, "first", nodes.endpoints, NAMESPACE, "", WAIT_S)
        nodes.stop()  # The killed worker still holds its leases.
    finally:
        nodes.kill()
    equal(found.count, 0)
    equal([_format(folder / name) for name in ("a/state.db", "c/state.db", "a/contexts/contexts.db")], [5, 4, 2])
    stored = (folder / "a" / "state.db").read_bytes()
    assert KEY.encode() not in stored
    assert sys.version_info >= (3, 11, 3), "only then does the error of asyncio.timeout have the cause that 0.3.0 can't read"
    shutil.rmtree(folder / "clocks")
    for log in folder.glob("*.log"):
        log.unlink()


def _format(database: Path) -> int:
    with contextlib.closing(sqlite3.connect(database)) as sql:
        return sql.execute("PRAGMA user_version").fetchone()[0]


async def _write_contexts(nodes: Nodes) -> None:
    """The author's copy has an edit of each context that it thinks unsent. That of `compacted` did arrive."""
    folder = nodes.folder
    for name in ("trimmed", "compacted"):
        async with author(folder, nodes.endpoints) as client, client.context(name) as plan:
            _edit(plan, "ann", "early")
            await plan.flush()
            await plan.save_version("first")
            plan.map("by")["removed"] = "history"
            del plan.map("by")["removed"]
            await plan.flush()
    async with author(folder, NOWHERE) as client:
        for name in ("trimmed", "compacted"):
            async with client.context(name) as plan:
                _edit(plan, "ann", "late")
                await plan.flush(ack="disk")
    shutil.copytree(folder / "client-ann", folder / "unacknowledged")
    async with author(folder, nodes.endpoints) as client, client.context("compacted") as plan:
        await plan.flush()
    shutil.rmtree(folder / "client-ann")
    (folder / "unacknowledged").rename(folder / "client-ann")
    async with connect(nodes.endpoints, namespace=NAMESPACE, actor="bob") as client:
        await _contexts_equal(client)
        equal([node.error for node in await client.stored_context("trimmed").trim() if node.error], [])
        await client.stored_context("compacted").compact()
        for name in ("trimmed", "compacted"):
            async with client.context(name) as plan:
                _edit(plan, "bob", "afterwards")
                await plan.flush()
        await _contexts_equal(client)


async def use(folder: Path, found: Findings) -> None:
    is_release = found.expected is None
    nodes = nodes_at(folder, OPENED)
    try:
        nodes.start()
        nodes.wait(within_s=WITHIN_S)
        async with connect(nodes.endpoints, namespace=NAMESPACE, secrets=SOURCES) as client:

            async def have_expired() -> bool:
                return not [each async for each in client.runs(status="running")]

            await until(have_expired, "the leases of the killed worker have expired", pause_s=0.5)
            found.see("runs: the contents", await contents(client))
            found.see("runs: the workflows", await read_runs(client))
            equal(len({node["state_digest"] for node in nodes.wait(within_s=WITHIN_S)}), 1)
            await _deliver_late_edits(nodes, client, found)
            nodes.tallystick("member", "transfer-leadership", "c", check=False)  # It may lead already.
            equal(nodes.wait(within_s=WITHIN_S)[0]["leader_id"], "c")
            found.see("runs: the workflows", await read_runs(client))

            async with working(sys.executable, folder, "later", nodes.endpoints, NAMESPACE):
                await driven(found, sys.executable, folder, "later", nodes.endpoints, NAMESPACE, "", WAIT_S, *(UNREADABLE if is_release else ()))
            left = {each.agent async for each in client.runs(status=["queued", "running", "waiting", "failed"])}
            equal(left - set(UNREADABLE if is_release else ()), {"parent/fails", "blocking-parent/fails"})
        equal(len({node["state_digest"] for node in nodes.wait(within_s=WITHIN_S)}), 1)
        nodes.stop()
    finally:
        nodes.kill()


def _plain(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [_plain(each) for each in value]
    if isinstance(value, dict):
        return {key: _plain(each) for key, each in value.items()}
    if isinstance(value, datetime | bytes):
        return value.hex() if isinstance(value, bytes) else value.isoformat()
    if fields := FIELDS.get(type(value).__name__):
        return {field: short(_plain(getattr(value, field))) for field in fields.split()}
    return value


async def read_runs(client: tallystick.Client) -> dict[str, Any]:
    """Read what `contents` doesn't know. Inboxes and the output of open runs show when the runs continue."""
    found: dict[str, Any] = {
        "schedules": [each async for each in client.schedules()],
        "questions": [each async for each in client.questions()],
        "order": [f"{each.agent} {each.id}" async for each in client.runs()],
    }
    async for listed in client.runs():
        agent = client.agent(listed.agent)
        run = agent.get_run(listed.id)
        info = _plain(listed if listed.agent == "failed-by-timeout" else await run.info())
        if listed.recoveries:
            del info["due"]  # It became due when its lease expired, during this check.
        found[f"run {listed.id} of {listed.agent}"] = {
            "info": info,
            "steps": [each async for each in agent.steps.list(prefix=listed.steps_prefix, results=True)] if listed.started else [],
            "output": [each async for each in run.output()] if listed.status.has_ended else None,
        }
    return _plain(found)


async def _deliver_late_edits(nodes: Nodes, client: tallystick.Client, found: Findings) -> None:
    for name in ("trimmed", "compacted"):
        async with author(nodes.folder, nodes.endpoints) as ann, ann.context(name) as plan:
            await plan.flush()
    await _contexts_equal(client)
    for name in ("trimmed", "compacted"):
        shown = await client.stored_context(name).to_json()
        equal([shown["edits"], sorted(shown["order"])], [3, ["ann early", "ann late", "bob afterwards"]])
        found.see(f"runs: the context {name} after its late edit", shown)
