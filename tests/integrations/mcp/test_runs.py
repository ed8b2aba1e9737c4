"""The tools for runs, their calls, holds and workers."""

from __future__ import annotations

import contextlib
import json

import mcp

import tallystick
from tallystick.integrations.mcp import _runs, create_server
from tests.wait import until_sync

LONG = "é" * 12_000
broken = set()


@tallystick.step(name="mcp-fetch")
def fetch(name):
    if name in broken:
        raise ConnectionError("the shop is down")
    return {"text": LONG, "raw": b"\x00"}


@tallystick.model_call(name="mcp-think")
def think(prompt):
    return "yes"


@tallystick.workflow(name="mcp-job")
def job(agent):
    think(LONG)
    return fetch(agent.name)


@tallystick.workflow(name="mcp-asking")
def old_code(agent):
    think("old")
    return agent.receive()


@tallystick.workflow(name="mcp-asking")
def new_code(agent):
    think("new")
    return agent.receive()


def test_a_model_finds_out_why_a_run_failed_and_retries_it(host, client, name):
    broken.add(name)
    of_run = {"agent": name, "id": "r1"}
    with client.worker(job) as worker:
        run = client.agent(name).start(job.with_options(tags={"customer": name}), id="r1")
        with contextlib.suppress(ConnectionError):
            run.result()
        [listed] = host.items("list_runs", "runs", prefix=name, status=["failed"], since="2020-01-01T00:00:00Z")
        assert (listed["id"], listed["workflow"], listed["error"]) == ("r1", "mcp-job", run.info().error)
        assert host.call("list_runs", agent=name, status=["done", "held"]) == {"runs": []}
        assert host.items("list_runs", "runs", tags=listed["tags"]) == [listed]
        assert host.call("list_runs", agent=name, tags={"customer": "other"}) == {"runs": []}
        thought, failed = host.items("list_calls", "calls", **of_run, limit=1)
        assert (thought["kind"], thought["result"], failed["status"]) == ("model", "yes", "failed")
        pages = host.pages("read_call", **of_run, call=thought["call"], path="/request/prompt")
        assert "".join(page["value"] for page in pages) == LONG
        [live] = host.items("list_workers", "workers", workflow="mcp-job", limit=1)
        assert (live["name"], live["workflows"]) == (worker.holder, ["mcp-job"])
        assert host.call("list_workers", workflow="other") == {"workers": []}

        broken.remove(name)
        host.call("retry_run", **of_run)
        run.result()
    assert host.error("retry_run", **of_run)["error"] == "RUN_CONFLICT"
    assert host.call("cancel_run", **of_run)["status"] == "done"
    assert host.call("read_run", **of_run)["omitted"] == ["result"]
    assert "".join(page["value"] for page in host.pages("read_run", **of_run, path="/result/text")) == LONG
    assert host.call("read_run", **of_run, path="/result/raw")["value"].startswith("\ufdd0")
    assert host.items("list_calls", "calls", **of_run)[-1]["omitted"] == ["result"]


def test_a_hold_is_shown_with_its_remedy(host, client, name):
    with client.worker(old_code):
        run = client.agent(name).start("mcp-asking", id="r1")
        until_sync(lambda: len(run.calls()) > 0 and run.calls()[0].status == "done")
    run.send("go")
    with client.worker(new_code):
        until_sync(lambda: run.info().is_held)
    [held] = host.items("list_holds", "runs", agent=name)
    assert (held["status"], held["divergence"]["code"]) == ("held", "changed_arguments")
    assert held["resolve_commands"] == list(run.info().resolve_commands)
    assert host.call("read_run", agent=name, id="r1", path="/divergence")["value"] == held["divergence"]
    assert host.call("cancel_run", agent=name, id="r1", force=True)["status"] == "cancelled"
    assert host.call("list_holds", agent=name) == {"runs": []}


def test_pages_of_runs_skip_none_while_those_change(host, client, name):
    ids = [f"{n:02}" + "x" * 150 for n in range(40)]
    for each in ids:
        client.agent(name).start("mcp-unserved", id=each)
    seen = []
    for page in host.pages("list_runs", agent=name, status=["queued"]):
        seen += [each["id"] for each in page["runs"]]
        assert host.call("cancel_run", agent=name, id=seen[-1])["status"] == "cancelled"
    assert seen == ids[::-1]


async def test_a_long_search_returns_early_and_can_be_continued(endpoints, namespace, monkeypatch):
    monkeypatch.setattr(_runs, "_SEARCHED_PAGES", 1)
    monkeypatch.setattr("tallystick.workflows.store._PAGE", 2)
    async with tallystick.connect(endpoints, namespace=namespace) as client, mcp.Client(create_server(client)) as host:
        for each in "abc":
            await client.agent("a").start("mcp-unserved", id=each)
        first = json.loads((await host.call_tool("list_runs", {})).content[0].text)
        second = json.loads((await host.call_tool("list_runs", first["next"])).content[0].text)
    assert ([each["id"] for each in first["runs"] + second["runs"]], second.get("next")) == (["c", "b", "a"], None)


def test_mistakes_get_advice(host, client, name):
    client.agent(name).start("mcp-unserved", id="r1")
    for tool, arguments, reason in (
        *((each, {"id": "none"}, "RUN_NOT_FOUND") for each in ("read_run", "list_calls", "retry_run", "cancel_run")),
        ("read_call", {"id": "r1", "call": "none"}, "INVALID_REQUEST"),
        ("list_runs", {"status": ["hung"]}, "INVALID_REQUEST"),
        ("list_runs", {"since": "2020-01-01T00:00:00"}, "INVALID_REQUEST"),
    ):
        assert host.error(tool, agent=name, **arguments)["error"] == reason
