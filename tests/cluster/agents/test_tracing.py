"""Traces from a program's span to the commit on a real node, which exports to a collector on this machine."""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import Tracer

import tallystick
import tallystick.sync
from tallystick import ops
from tallystick._generated import log_pb2
from tallystick.history import Chain
from tallystick.testing.ports import FreeAddresses
from tallystick.v1 import state_pb2
from tallystick_node.core import limits
from tallystick_node.encoding.traces import with_trace_id
from tallystick_node.runtime.tracing import add_trace_id
from tests.cluster.harness.cluster import Cluster


class Collector(HTTPServer):
    """Receives OTLP over HTTP."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.spans: list[Span] = []


class _Handler(BaseHTTPRequestHandler):
    server: Collector

    def do_POST(self) -> None:
        assert self.path == "/v1/traces"
        request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.spans += [s for each in request.resource_spans for scope in each.scope_spans for s in scope.spans]
        self.send_response(200)
        self.end_headers()


@pytest.fixture
def collector() -> Iterator[Collector]:
    with Collector() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def exported() -> InMemorySpanExporter:
    return InMemorySpanExporter()


@pytest.fixture
def tracer(exported: InMemorySpanExporter, monkeypatch: pytest.MonkeyPatch) -> Tracer:
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exported))
    monkeypatch.setattr(
        "tallystick._connection.tracing._tracer", provider.get_tracer("tallystick")
    )  # a global one would stay
    return provider.get_tracer("program")


def node(folder: Path, address: str) -> Cluster:
    flags = [f"--otlp-endpoint=http://{address}/"]
    return Cluster(folder, node_ids=["a"], contexts=False, flags=flags, environment={"no_proxy": "127.0.0.1"})


async def test_a_trace_leads_from_the_program_to_the_commit(
    tmp_path: Path, collector: Collector, tracer: Tracer, exported: InMemorySpanExporter
) -> None:
    async with node(tmp_path, f"127.0.0.1:{collector.server_port}") as cluster:
        async with tallystick.connect(cluster.endpoint("a"), tracing=True) as client:
            agent = client.agent("x")
            await agent.append(ops.set("/outside", 1))
            with tracer.start_as_current_span("turn") as turn:
                appended = await agent.append(ops.set("/secret", "secret"))
                with pytest.raises(tallystick.Invalid) as refused:
                    await agent.append(ops.increment("/secret"))
        assert await cluster.stop("a") == 0  # it sends the last spans

    call, failed = (span for span in exported.get_finished_spans() if span.name == "tallystick.Append")
    assert call.parent == turn.get_span_context()
    assert call.attributes["tallystick.agent"] == "x"
    assert call.attributes["tallystick.revision"] == str(appended.revision)
    assert failed.attributes["error.type"] == refused.value.reason
    children = {int.from_bytes(span.parent_span_id): span for span in collector.spans}
    served = children[call.context.span_id]
    commit = children[int.from_bytes(served.span_id)]
    assert (served.name, commit.name) == ("tallystick.v1.StateService/Append", "tallystick.commit")
    assert refused.value.reason in str(children[failed.context.span_id].attributes)
    assert {int.from_bytes(span.trace_id) for span in collector.spans} == {call.context.trace_id}
    assert "secret" not in f"{collector.spans}{call.to_json()}{failed.to_json()}"


async def test_mutations_get_the_trace_id_even_while_the_collector_is_down(tmp_path: Path, tracer: Tracer) -> None:
    addresses = FreeAddresses()
    async with node(tmp_path, next(addresses)) as cluster:

        def write_blocking() -> None:
            with tallystick.sync.connect(cluster.endpoint("a"), tracing=True) as blocking:
                blocking.agent("x").record("blocking")

        async def pay() -> int:
            return 1

        async with tallystick.connect(cluster.endpoint("a"), tracing=True) as client:
            agent = client.agent("x")
            await agent.record("outside")
            with tracer.start_as_current_span("turn") as turn:
                await agent.record("own", trace_id="mine")
                first = await agent.append(ops.increment("/n"), idempotency_key="once")
                await agent.step("pay", pay)
                async with client.transaction() as team:
                    team.agent("x").record("together")
                await asyncio.to_thread(write_blocking)
            with tracer.start_as_current_span("a retry in another trace"):
                assert (await agent.append(ops.increment("/n"), idempotency_key="once")).seq == first.seq
            log, chain = [each async for each in agent.log(raw=True)], Chain()
        for each in log:
            chain.follow(each)
        assert [each.mutation.trace_id for each in log] == ["", "mine", *[f"{turn.context.trace_id:032x}"] * 5]
        assert await cluster.stop("a") == 0


def test_a_mutation_at_the_size_limit_gets_no_trace_id() -> None:
    raw = state_pb2.Mutation(payload=bytes(limits.MUTATION_BYTES - 8)).SerializeToString()
    data = log_pb2.Command(append=log_pb2.Append(mutations=[raw])).SerializeToString()
    assert with_trace_id(data, "f" * 32) == data


def test_log_records_of_a_traced_call_have_its_id(tracer: Tracer) -> None:
    inside, outside = logging.makeLogRecord({}), logging.makeLogRecord({})
    with tracer.start_as_current_span("call") as span:
        assert add_trace_id(inside)
    assert add_trace_id(outside)
    assert (inside.trace_id, hasattr(outside, "trace_id")) == (f"{span.context.trace_id:032x}", False)


def test_a_client_without_the_extra_is_told_what_to_install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    monkeypatch.delitem(sys.modules, "tallystick._connection.tracing")
    with pytest.raises(tallystick.Invalid, match=r"\[otel\]"):
        tallystick.connect(tmp_path, tracing=True)


@tallystick.workflow
async def take_note(agent: tallystick.Agent) -> None:
    await agent.record("note")


@pytest.mark.slow
async def test_the_writes_of_a_workflow_have_its_trace_id_but_no_spans(
    tmp_path: Path, collector: Collector, tracer: Tracer
) -> None:
    async with node(tmp_path, f"127.0.0.1:{collector.server_port}") as cluster:
        async with tallystick.connect(cluster.endpoint("a"), tracing=True) as client, client.worker(take_note):
            with tracer.start_as_current_span("request") as request:
                run = await client.agent("x").start(take_note)
            await run.result()
            found = [each.mutation.trace_id async for each in client.agent("x").log() if each.kind == "note"]
        assert await cluster.stop("a") == 0
    assert found == [f"{request.context.trace_id:032x}"]
    served = [span.name.rpartition("/")[2] for span in collector.spans]
    assert set(served) == {"StartRun", "tallystick.commit"}
    assert served.count("tallystick.commit") <= served.count("StartRun")
