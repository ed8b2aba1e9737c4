"""Stock Yjs clients (yjs and y-websocket under Node) in the same documents as agents, over real nodes."""

from __future__ import annotations

import asyncio
import base64
import urllib.request
from collections.abc import AsyncIterator
from pathlib import Path
from socket import create_connection
from typing import Final

import pycrdt
import pytest
import pytest_asyncio
from websockets.asyncio.client import connect

from tallystick.contexts.context import Context
from tallystick.testing.ports import FreeAddresses
from tallystick.testing.wait import eventually
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.raw_grpc import DEADLINE_S
from tests.support.yjs.client import VERSIONS, YjsClient, install_yjs

pytestmark = pytest.mark.asyncio(loop_scope="module")

ROOTS: Final = {"tasks": "map", "steps": "list", "notes": "text"}


class WebCluster(Cluster):
    """Three nodes, each with an HTTP port."""

    def __init__(self, folder: Path) -> None:
        self.http_addresses = FreeAddresses()  # its block of ports is held as long as this is
        self.http = {node_id: next(self.http_addresses) for node_id in ("a", "b", "c")}
        super().__init__(folder, node_flags={name: [f"--http-address={at}"] for name, at in self.http.items()})

    def url(self, node_id: str) -> str:
        """What a WebsocketProvider is given."""
        return f"ws://{self.http[node_id]}/yjs/{self.namespace}"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def running(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[WebCluster]:
    await asyncio.to_thread(install_yjs)
    async with WebCluster(tmp_path_factory.mktemp("yjs")) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(running: WebCluster) -> WebCluster:
    """With a context "plan"."""
    await running.begin()
    async with running.connect() as client:
        await client.create_context("plan")
    return running


@pytest.mark.long
async def test_stock_clients_on_two_nodes_make_one_document(cluster: WebCluster) -> None:
    async with YjsClient() as ada, YjsClient() as bob:
        assert (await ada.open(cluster.url("a"), "plan", actor="ada"))["synced"]
        assert (await bob.open(cluster.url("b"), "plan", actor="bob"))["synced"]
        await ada.edit("tasks", "map", key="t1", value={"status": "open", "tries": 3})
        await bob.edit("steps", "list", at=0, insert=["look", "leap"])
        await ada.edit("notes", "text", at=0, insert="h\u00e9llo \U0001f33f")
        wanted = {
            "tasks": {"t1": {"status": "open", "tries": 3}},
            "steps": ["look", "leap"],
            "notes": "h\u00e9llo \U0001f33f",
        }
        for client in (ada, bob):
            await client.until(ROOTS, wanted)
        await bob.edit("notes", "text", at=0, delete=1, insert="H")
        await ada.edit("tasks", "map", key="t1")
        for client in (ada, bob):
            await client.until(ROOTS, {**wanted, "tasks": {}, "notes": "H\u00e9llo \U0001f33f"})


async def test_presence_comes_and_goes(cluster: WebCluster) -> None:
    async with YjsClient() as ada:
        await ada.open(cluster.url("a"), "plan", actor="ada")
        await ada.ask("presence", state={"name": "ada"})
        async with YjsClient() as bob:
            await bob.open(cluster.url("b"), "plan", actor="bob")
            await bob.ask("presence", state={"name": "bob"})
            assert (await ada.ask("others", count=1))["others"] == [{"name": "bob"}]
            assert (await bob.ask("others", count=1))["others"] == [{"name": "ada"}]
        assert (await ada.ask("others", count=0))["others"] == []


async def test_stock_clients_and_agents_plan_together(cluster: WebCluster) -> None:
    async with YjsClient() as ada, cluster.connect(nodes=["c"], actor="eve") as client:
        await ada.open(cluster.url("a"), "plan", actor="ada")
        async with client.context("plan") as plan:
            await ada.edit("tasks", "map", key="t1", value={"status": "open", "share": 0.5})
            await ada.edit("notes", "text", at=0, insert="from Yjs \U0001f33f")
            plan.list("steps").extend(["one", 2, None, {"deep": [True]}])
            plan.map("tasks")["t2"] = "by an agent"
            wanted = {
                "tasks": {"t1": {"status": "open", "share": 0.5}, "t2": "by an agent"},
                "steps": ["one", 2, None, {"deep": [True]}],
                "notes": "from Yjs \U0001f33f",
            }
            await ada.until(ROOTS, wanted)

            async def sees_all() -> bool:
                seen = {
                    "tasks": dict(plan.map("tasks")),
                    "steps": list(plan.list("steps")),
                    "notes": str(plan.text("notes")),
                }
                return seen == wanted

            await eventually(sees_all, within_s=DEADLINE_S, what="the agent sees what the Yjs client did")
            plan.text("notes").insert(0, "\U0001f33f ")
            await ada.until(ROOTS, {**wanted, "notes": "\U0001f33f from Yjs \U0001f33f"})
            await _both_are_here(plan, ada)
            await plan.flush(ack="quorum")
            figures = await asyncio.to_thread(_metrics, cluster.http["a"])
            labels = f'context="plan",namespace="{cluster.namespace}"'
            assert f"tallystick_context_writers{{{labels}}} 2.0" in figures
            authors = {edit.actor async for edit in plan.history()}
            assert authors == {"ada", "eve"}


def _metrics(address: str) -> list[str]:
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=DEADLINE_S) as answer:
        return str(answer.read(), "utf-8").splitlines()


async def _both_are_here(plan: Context, ada: YjsClient) -> None:
    plan.presence.set({"name": "eve"})
    await ada.ask("presence", state={"name": "ada"})
    assert (await ada.ask("others", count=1))["others"] == [{"name": "eve"}]

    async def sees_ada() -> bool:
        return [other.state for other in await plan.presence.others()] == [{"name": "ada"}]

    await eventually(sees_ada, within_s=DEADLINE_S, what="the agent sees who is here")


async def test_what_was_edited_offline_comes_along(cluster: WebCluster) -> None:
    async with YjsClient() as ada, YjsClient() as bob:
        await ada.open(cluster.url("a"), "plan", actor="ada")
        await bob.open(cluster.url("c"), "plan", actor="bob")
        await ada.edit("steps", "list", at=0, insert=["one"])
        await bob.until(ROOTS, {"tasks": {}, "steps": ["one"], "notes": ""})
        await ada.ask("go", online=False)
        await ada.edit("steps", "list", at=1, insert=["two"])
        await bob.edit("tasks", "map", key="k", value=1)
        await ada.ask("go", online=True)
        for client in (ada, bob):
            await client.until(ROOTS, {"tasks": {"k": 1}, "steps": ["one", "two"], "notes": ""})


async def test_a_context_that_is_deleted_sends_its_clients_away_for_good(cluster: WebCluster) -> None:
    async with YjsClient() as ada, cluster.connect() as client:
        await ada.open(cluster.url("a"), "plan")
        await client.delete_context("plan")
        closed = (await ada.ask("closed"))["closed"]
        assert isinstance(closed, dict)
        assert closed["code"] == 4404
    async with YjsClient() as bob:
        opened = await bob.open(cluster.url("b"), "plan")
        assert opened["closed"] == {"code": 4404, "reason": opened["closed"]["reason"]}  # type: ignore[index]


async def _shows(plan: Context, wanted: object) -> None:
    async def is_there() -> bool:
        return plan.to_json() == wanted

    await eventually(is_there, within_s=3 * DEADLINE_S, what="the agent has the edits of the page")


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("version", VERSIONS)
async def test_nothing_that_a_page_does_ends_its_connection(cluster: WebCluster, version: str) -> None:
    async with YjsClient(version) as ada, cluster.connect(nodes=["b"]) as client, client.context("plan") as plan:
        other_tab = pycrdt.Doc({"steps": pycrdt.Array(["one"])}, client_id=7)
        await ada.ask("apply", update=base64.b64encode(other_tab.get_update()).decode())
        await ada.ask("fill", root="tasks", rows=120, value="n" * 10_000)  # more than 1 MiB, offline
        await ada.edit("notes", "text", at=0, insert="so 😀 far")
        assert (await ada.open(cluster.url("a"), "plan"))["synced"]
        wanted = {"tasks": {str(row): "n" * 10_000 for row in range(120)}, "steps": ["one"], "notes": "so 😀 far"}
        await _shows(plan, wanted)
        await ada.ask("presence", state={"picture": "A" * 9000})
        await ada.edit("notes", "text", at=4, insert="x")
        await ada.ask("fill", root="tasks", rows=300, value=1)
        wanted |= {"tasks": {str(row): 1 for row in range(300)}, "notes": "so \ufffdx\ufffd far"}
        await _shows(plan, wanted)
        plan.text("notes").delete(3, 4)
        await ada.until(ROOTS, wanted | {"notes": "so x\ufffd far"})
        assert await ada.ask("failures") == {"failures": []}


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("version", VERSIONS[:-1])
async def test_a_client_that_ignores_a_close_code_gets_an_http_error(cluster: WebCluster, version: str) -> None:
    async with YjsClient(version) as ada, YjsClient() as bob, cluster.connect() as client:
        await ada.open(cluster.url("a"), "plan", actor="ada")
        await client.delete_context("plan")
        failures = (await ada.ask("failures", last="404"))["failures"]
        assert (failures[0], set(failures)) == ("4404", {"4404", "404"})
        await client.create_context("plan")
        assert (await bob.open(cluster.url("a"), "plan", actor="bob"))["synced"]
        assert await bob.ask("failures") == {"failures": []}


async def test_a_page_that_missed_a_compaction_doubles_nothing(cluster: WebCluster) -> None:
    async with YjsClient() as ada, cluster.connect(nodes=["a"]) as client, client.context("plan") as plan:
        await ada.open(cluster.url("a"), "plan")
        await ada.edit("notes", "text", at=0, insert="once")
        await _shows(plan, {"notes": "once"})
        await ada.ask("go", online=False)
        await client.stored_context("plan").compact()
        await ada.ask("go", online=True)
        assert (await ada.ask("closed"))["closed"]["code"] == 4409
        assert await client.stored_context("plan").show() == {"notes": "once"}


async def test_subdocuments_outlast_undo_restore_and_compaction(cluster: WebCluster) -> None:
    wanted = {"tasks": {"t1": {"guid": "details"}}}
    async with YjsClient() as ada, YjsClient() as bob, cluster.connect(nodes=["b"]) as client:
        await ada.open(cluster.url("a"), "plan")
        await ada.ask("nest", root="tasks", key="t1", guid="details")
        async with client.context("plan") as plan:
            await _shows(plan, wanted)
            assert plan.map("tasks")["t1"] == {"guid": "details"}
            await plan.save_version("v1")
            del plan.map("tasks")["t1"]
            assert plan.undo()
            assert plan.to_json() == wanted
            del plan.map("tasks")["t1"]
            assert await plan.restore("v1")
        await client.stored_context("plan").compact()
        await bob.open(cluster.url("b"), "plan")
        assert await bob.ask("subdocuments") == {"guids": ["details"]}


@pytest.mark.parametrize("writer", [2**40, 2**52], ids=["an agent's id that no node knows", "an id of 53 bits"])
async def test_edits_of_a_program_that_leaves_at_once_arrive(cluster: WebCluster, writer: int) -> None:
    doc = pycrdt.Doc({"steps": pycrdt.Array()}, client_id=writer)
    host, _, port = cluster.http["a"].partition(":")
    direct = create_connection((host, int(port)))  # whatever proxy the environment names
    async with connect(f"{cluster.url('a')}/plan", sock=direct) as socket:
        for step in range(50):
            before = doc.get_state()
            doc["steps"].append(step)
            await socket.send(pycrdt.create_update_message(doc.get_update(before)))
    async with cluster.connect(nodes=["c"]) as client, client.context("plan") as plan:
        await _shows(plan, {"steps": list(range(50))})
