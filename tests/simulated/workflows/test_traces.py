"""The spans of runs and steps, and the traces that they belong to."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import httpx2
import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import tallystick
from tallystick.http.app import application
from tallystick.http.auth import SecretAuth
from tests.simulated.workflows.harness import happened, has_happened, has_status, simulated

pytestmark = pytest.mark.slow
sdk = SimpleNamespace()


@pytest.fixture(autouse=True)
def _provider(monkeypatch):
    monkeypatch.delenv("OTEL_SDK_DISABLED", raising=False)
    provider, sdk.exported = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(sdk.exported))
    monkeypatch.setattr("tallystick._connection.tracing._tracer", provider.get_tracer("tallystick"))
    sdk.span = provider.get_tracer("program").start_as_current_span
    happened.clear()


def spans(prefix=""):
    return [span for span in sdk.exported.get_finished_spans() if span.name.startswith(prefix)]


def paths():
    """Each span with its ancestors, in the order of their ends."""
    by_id = {span.context.span_id: span for span in spans()}

    def path(span):
        return f"{path(by_id[span.parent.span_id])} > {span.name}" if span.parent else span.name

    return [path(span) for span in spans()]


def outcomes(name):
    return [(span.attributes["tallystick.run.outcome"], span.status.is_ok) for span in spans(f"run {name}")]


@tallystick.step(name="traced-ask", attempts=2)
async def ask():
    happened.append("ask")
    if len(happened) == 1:
        raise ConnectionError("private")
    with sdk.span("model"):
        return "private"


@tallystick.step(name="traced-hang")
async def hang():
    happened.append("hang")
    await asyncio.Event().wait()


@tallystick.workflow
async def helper(agent):
    return await agent.step("named", lambda: 1)


@tallystick.workflow
async def turn(agent):
    await ask()
    await agent.sleep(10)
    await (await agent.client.agent("b").start(helper)).result()


@tallystick.workflow
async def ends_badly(agent, hangs):
    if hangs:
        await hang()
    raise KeyError("private")


@tallystick.workflow
async def relay(agent, names):
    happened.append("relay")
    if names:
        await agent.client.agent(names[0]).start(relay, names[1:], at=6)


@simulated()
async def test_a_request_its_run_its_attempts_and_its_child_are_one_trace(cluster, client):
    async with cluster.connect(tracing=True) as traced, traced.worker(turn, helper):
        with sdk.span("request"):
            run = await traced.agent("a").start(turn, id="r")
        await run.result()
    assert sorted(each.removeprefix("request > ") for each in paths()) == [
        "request",
        *["run turn"] * 2,
        "run turn > run helper",
        "run turn > run helper > step named",
        *["run turn > step traced-ask"] * 2,
        "run turn > step traced-ask > model",
        "tallystick.StartRun",
    ]
    assert len({span.context.trace_id for span in spans()}) == 1
    attempts = [(each.attributes["tallystick.attempt"], each.attributes.get("error.type")) for each in spans("step tr")]
    assert attempts == [(1, "ConnectionError"), (2, None)]
    assert outcomes("turn") == [("suspended", True), ("done", True)]
    assert not any("private" in span.to_json() for span in spans())
    again = await client.agent("a").start(turn, id="r")  # The trace is no part of the run's identity.
    assert (await again.info()).arguments == {"args": [], "kwargs": {}}


@simulated()
async def test_a_failure_is_an_error_and_a_cancel_is_none(cluster, client):
    with sdk.span("program"):  # The runs of other requests don't belong to the span around a worker.
        async with cluster.connect(tracing=True) as traced, traced.worker(ends_badly):
            hanging, failing = [await client.agent("a").start(ends_badly, each) for each in (True, False)]
            await has_happened("hang")
            await hanging.cancel()
            await has_status(failing, "failed")
    assert outcomes("ends_badly") == [("cancelled", True), ("failed", False)]
    assert [span.attributes["error.type"] for span in spans() if not span.status.is_ok] == ["KeyError"]
    assert [span.parent for span in spans("run")] == [None, None]


@pytest.mark.parametrize(("names", "new"), [("ab", [False, True, False]), ("bcd", [False, False, True, False])])
@simulated()
async def test_a_successor_and_a_late_execution_begin_a_linked_trace(cluster, client, monkeypatch, names, new):
    monkeypatch.setattr("tallystick.workflows.tracing.TRACE_S", 10)
    async with cluster.connect(tracing=True) as traced, traced.worker(relay):
        await traced.agent("a").start(relay, names)
        await has_happened("relay", len(new))
    chain = spans()
    assert [span.parent is None for span in chain[1:]] == new
    origins = [(span.parent or span.links[0].context).span_id for span in chain[1:]]
    assert origins == [span.context.span_id for span in chain[:-1]]


@simulated()
async def test_a_scheduled_run_links_to_its_schedule_and_keeps_its_identity(cluster, client):
    async with cluster.connect(tracing=True) as traced, traced.worker(ends_badly):
        with sdk.span("request") as request:
            await traced.agent("a").schedule("often", ends_badly, hangs=False, cron="* * * * *")
        await asyncio.sleep(61)
    span = spans("run")[0]
    assert span.parent is None and span.links[0].context.span_id == request.context.span_id
    with pytest.raises(KeyError):
        await client.agent("a").run(ends_badly, hangs=False)
    assert {run.schedule async for run in client.runs()} == {"often"}  # The equal call has retried that run.


async def plain_turn(agent):
    await ask()


@simulated()
async def test_a_run_without_a_workflow_has_spans_too(cluster, client):
    async with cluster.connect(tracing=True) as traced:
        with sdk.span("request"):
            await traced.agent("a").run(plain_turn)
    assert "request > run plain_turn > step traced-ask > model" in paths()


@simulated()
async def test_the_http_api_passes_a_valid_trace_on_without_tracing_of_its_own(cluster, client):
    transport = httpx2.ASGITransport(application(SecretAuth(client, "s" * 16, None, ())))
    async with (
        httpx2.AsyncClient(transport=transport, headers={"Authorization": f"Bearer {'s' * 16}"}) as http,
        cluster.connect(tracing=True) as traced,
        traced.worker(helper),
    ):
        for parent in (f"00-{7:032x}-{8:016x}-01", f"00-{9:032x}-{8:016x}-00", "malformed"):
            headers = {"traceparent": parent, "tracestate": "shop=1"}
            started = await http.post("http://api.test/v1/agents/a/runs", json={"workflow": "helper"}, headers=headers)
            assert await client.agent("a").get_run(started.json()["id"]).result() == 1
    sampled, own = spans("run")
    assert (sampled.context.trace_id, sampled.parent.span_id, sampled.context.trace_state["shop"]) == (7, 8, "1")
    assert own.parent is None
