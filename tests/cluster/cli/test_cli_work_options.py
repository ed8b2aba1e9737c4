"""The probes, secrets and traces of `tallystick work`, as a real process."""

from __future__ import annotations

import http.client
import socket
from contextlib import closing

import pytest

import tallystick.sync
from tallystick.testing.ports import FreeAddresses
from tests.cluster.agents.test_tracing import collector  # noqa: F401 - a fixture
from tests.cluster.cli.test_cli_work import working
from tests.wait import WITHIN_S, until_sync

pytestmark = pytest.mark.slow

FLOWS = """
import asyncio, pathlib
import tallystick
from opentelemetry import trace
from tallystick.secrets import Env

SECRETS = [Env("SHOP_ONE")]

@tallystick.step
def ask():
    with trace.get_tracer("sdk").start_as_current_span("model"):
        pass

@tallystick.workflow
def plain(agent):
    ask()
    return [agent.client.secrets.resolve({"$secret": f"env:SHOP_{each}"}) for each in ("ONE", "TWO")]

@tallystick.step
async def linger():
    pathlib.Path("begun").touch()
    while not pathlib.Path("go").exists():
        await asyncio.sleep(0.01)

@tallystick.workflow
async def lingering(agent):
    await linger()
"""


def status(address, path):
    with closing(http.client.HTTPConnection(address, timeout=WITHIN_S)) as connection:
        try:
            connection.request("GET", path)
            return connection.getresponse().status
        except ConnectionError:
            return None


def test_a_worker_answers_probes_resolves_secrets_and_sends_its_last_spans(tmp_path, monkeypatch, collector):  # noqa: F811
    (tmp_path / "flows.py").write_text(FLOWS)
    monkeypatch.delenv("OTEL_SDK_DISABLED", raising=False)
    for name, value in {
        "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": f"http://127.0.0.1:{collector.server_port}/v1/traces",
        "OTEL_BSP_SCHEDULE_DELAY": "3600000",
        "no_proxy": "127.0.0.1",
        "SHOP_ONE": "the first secret value",
        "SHOP_TWO": "the second secret value",
    }.items():
        monkeypatch.setenv(name, value)
    addresses = FreeAddresses()
    host, port = (address := next(addresses)).split(":")
    options = "--tracing", "--secrets=flows:SECRETS", "--secret-env=SHOP_T*", "--observe=task", "--data-folder=copies"
    with working(tmp_path, "flows", f"--health-host={host}", f"--health-port={port}", *options) as worker:
        until_sync(lambda: status(address, "/readyz") == 200)
        with tallystick.sync.connect(tmp_path / "agents") as client:
            stored = client.agent("a").start("plain").result(timeout_s=WITHIN_S)
            assert stored == [{"$secret": "env:SHOP_ONE"}, {"$secret": "env:SHOP_TWO"}]
            client.agent("a").start("lingering")
            until_sync((tmp_path / "begun").exists)
            worker.terminate()
            until_sync(lambda: status(address, "/readyz") == 503)
            assert status(address, "/livez") == 200
            (tmp_path / "go").touch()
            assert worker.wait(WITHIN_S) == 0
    names = {span.span_id: span.name for span in collector.spans}
    assert {span.name: names.get(span.parent_span_id) for span in collector.spans} == {
        "run plain": None,
        "step flows.ask": "run plain",
        "model": "step flows.ask",
        "run lingering": None,
        "step flows.linger": "run lingering",
    }


def test_a_port_in_use_ends_the_worker_with_advice(tmp_path):
    (tmp_path / "flows.py").write_text(FLOWS)
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        working(tmp_path, "flows", "--health-host=127.0.0.1", f"--health-port={taken.getsockname()[1]}") as worker,
    ):
        assert worker.wait(WITHIN_S) == 3 and "another --health-port" in worker.stderr.read()
