"""`tallystick agent delete --idle` deletes the agents that nothing needs, and no others."""

from __future__ import annotations

import tarfile
from contextlib import closing
from pathlib import Path

import pytest

from tallystick import ops, step, workflow
from tallystick._model.owned_names import pause_request
from tallystick.integrations._stores.connection import Connection
from tallystick_node.api import teams
from tallystick_node.cli.agent import idle
from tallystick_node.cli.errors import ExitCode
from tallystick_node.core import idle_agents, limits
from tallystick_node.storage.state.database import Database
from tests.simulated.cli import test_cli_workflows
from tests.simulated.cli.test_cli_workflows import records
from tests.simulated.workflows.harness import has_status, simulated

pytestmark = pytest.mark.slow
says = test_cli_workflows.says

DELETE = ("agent", "delete", "--prefix", "c", "--idle", "20s")


async def write_to(client, *names):
    for name in names:
        await client.agent(name).append(ops.set("/n", 1))


async def names_in(client):
    return {each.name async for each in client.agents()}


@simulated()
async def test_only_agents_that_nothing_needs_are_deleted(cluster, client, says, monkeypatch):
    monkeypatch.setattr(teams, "_IDLE_PAGE", 4)
    monkeypatch.setattr(limits, "DELETED_MUTATIONS", 1)
    unused = ["c/1", "c/2", "c/3", "c/4", "c/5"]
    needed = {f"c/{each}" for each in ("branch", "lease", "run", "cron", "mail", "ask", "pin", "team", "own", "adk/x")}
    needed |= {"claims/x", "other"}
    await write_to(client, *unused, *sorted(needed))
    await client.agent("c/branch").fork("b")
    await (await client.agent("c/run").start("w")).cancel()
    await client.agent("c/cron").schedule("s", "w", cron="@daily")
    await client.agent("c/mail").send("hello")
    with pytest.raises(TimeoutError):
        await client.agent("c/ask").ask("Sure?", id="q", timeout_s=0)
    await client.agent("c/pin").checkpoint("kept")
    await client.agent("c/pin").pin("kept")
    await client.team("c/team").checkpoint("kept")
    async with client.agent("c/lease").lease():
        await cluster.sleep(30)
        await client.agent("c/branch", branch="b").append(ops.set("/n", 2))
        command = (*DELETE, "--skip", "c/own")
        *listed, summary = records(await says(cluster, *command, "--dry-run", "--json"))
        assert ([each["agent"] for each in listed], sum(summary["kept"].values())) == (unused, len(needed) - 1)
        assert "5 idle agents" in (await says(cluster, *command)).err
        assert await names_in(client) == {*unused, *needed}
        said = (await says(cluster, *command, "--yes")).out
    assert said.startswith("deleted 5 agents\n")
    assert "kept 1 agent because of a lease" in said
    assert await names_in(client) == needed


@step(name="refund_of_an_idle_agent", once_per="order")
async def refund(order, *, effect_key):
    return effect_key


@workflow
async def complain(_agent):
    return await refund(7)


@simulated(runs_kept_s=1, run_output_kept_s=1)
async def test_neither_idleness_nor_retention_removes_a_step_with_once_per(cluster, client, says, monkeypatch):
    key = await client.agent("c/7").run(complain)
    await cluster.sleep(120)
    await client.agent("c/7").compact()
    await cluster.sleep(21)
    said = records(await says(cluster, *DELETE, "--yes", "--json"))
    assert said == [{"deleted": 0, "kept": {"a step with once_per": 1}}]
    monkeypatch.setattr("tallystick_node.storage.state.queries.why_kept", lambda *_: "")  # The command checks again.
    assert records(await says(cluster, *DELETE, "--yes", "--json"))[0]["deleted"] == 0
    assert await client.agent("c/7").run(complain) == key


@simulated(nodes=3)
async def test_the_node_keeps_an_agent_that_is_used_after_it_was_found(cluster, client, says, monkeypatch):
    async def after_use(search, names, delete=idle._Search.delete):
        await write_to(client, "c/1")
        await client.agent("c/2").send("hello")
        return await delete(search, names)

    monkeypatch.setattr(idle._Search, "delete", after_use)
    await write_to(client, "c/1", "c/2", "c/3")
    await cluster.sleep(21)
    assert records(await says(cluster, *DELETE, "--yes", "--json")) == [{"deleted": 1, "kept": {"recent use": 2}}]
    assert await names_in(client) == {"c/1", "c/2"}


@simulated()
async def test_unclear_options_delete_nothing(cluster, client, says):
    await write_to(client, "c")
    await cluster.sleep(21)
    for options in ((), ("--prefix", "c"), ("--idle", "1s"), ("c", "--dry-run"), ("c", "--idle", "9d")):
        assert (await says(cluster, "agent", "delete", *options, "--yes")).code == ExitCode.USAGE
    assert await names_in(client) == {"c"}


@simulated()
async def test_the_agents_of_an_integration_stay_whatever_its_prefix(cluster, client, says):
    await write_to(client, "c/own-older", "c/owner")
    for _ in range(2):
        await Connection(client, prefix="c/own-").call(lambda each: write_to(each, "c/own-newer"))
    assert [each.epoch async for each in client.leases()] == [1]
    await cluster.sleep(21)
    assert "kept 2 agents because of the prefix" in (await says(cluster, *DELETE, "--yes")).out
    assert await names_in(client) == {"c/own-older", "c/own-newer"}


@pytest.mark.parametrize(("release", "store"), [("v0_2", "frameworks"), ("v0_3", "langgraph")])
def test_the_agents_of_released_integrations_stay_without_a_known_prefix(release, store, tmp_path, monkeypatch):
    prefixes = idle_agents.MANAGED_PREFIXES
    monkeypatch.setattr(idle_agents, "MANAGED_PREFIXES", ())
    with tarfile.open(Path(__file__).parents[2] / "released" / release / "data.tar.gz") as archive:
        (tmp_path / "state.db").write_bytes(archive.extractfile(f"{store}/store/data/state.db").read())
    reasons, after = {}, None
    with closing(Database.open(tmp_path / "state.db")) as database:
        while after != "":
            found, after = database.reads.idle_agents("default", "", after or "", 2**62, 10)
            reasons |= found
    assert "the layout of an integration" in reasons.values()
    assert [name for name, reason in reasons.items() if name.startswith(prefixes) and not reason] == []


@workflow
async def await_two(agent):
    await agent.wait_for(agent.client.agent("c/1"), path="/n", equals=2)


@simulated()
async def test_an_agent_stays_while_a_run_waits_for_its_state(cluster, client, says):
    await write_to(client, "c/1", "c/11")
    async with client.worker(await_two):
        await has_status(run := await client.agent("w").start(await_two), "waiting")
    await cluster.sleep(21)
    await says(cluster, *DELETE, "--yes")
    assert await names_in(client) == {"c/1", "w"}

    await client.agent("c/1").update({"n": 2})  # No worker is there to read it.
    await cluster.sleep(21)
    await says(cluster, *DELETE, "--yes")
    async with client.worker(await_two):
        await run.result()
    await says(cluster, *DELETE, "--yes")
    assert await names_in(client) == {"w"}


@simulated()
async def test_a_recent_answer_keeps_the_agent_that_asked(cluster, client, says):
    await write_to(client, "c/1")
    with pytest.raises(TimeoutError):
        await client.agent("c/1").ask("Sure?", id="q", response_schema={"type": "string"}, timeout_s=0)
    await cluster.sleep(21)
    await client.answer("q", "yes")
    assert records(await says(cluster, *DELETE, "--yes", "--json")) == [{"deleted": 0, "kept": {"recent use": 1}}]


@simulated()
async def test_a_new_copy_of_an_idle_agent_is_not_idle(cluster, client, says):
    await write_to(client, "c/template")
    await cluster.sleep(21)
    copy = await client.agent("c/template").copy_to("c/copy")
    assert (await copy.read()).time == (await copy.read()).time == (await client.agent("c/template").read()).time
    await says(cluster, *DELETE, "--yes")
    assert await names_in(client) == {"c/copy"}


@simulated()
async def test_an_agent_stays_while_someone_asks_to_pause_it(cluster, client, says):
    await write_to(client, "c/1")
    await cluster.sleep(21)
    async with client.agent(pause_request("c/1", "main")).lease():
        assert records(await says(cluster, *DELETE, "--yes", "--json")) == [{"deleted": 0, "kept": {"a lease": 1}}]
