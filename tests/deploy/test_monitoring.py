"""The alerts and the dashboard, in a real Prometheus that scrapes real nodes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import shutil
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
import yaml

from tallystick import Unavailable, connect
from tallystick.testing.ports import FreeAddresses
from tallystick.testing.wait import eventually
from tests.cluster.harness.backup import tallystick
from tests.cluster.harness.cluster import Cluster, client_tls

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "deploy" / "prometheus"
RULES = {
    rule["alert"]: rule["expr"] for rule in yaml.safe_load((FOLDER / "rules.yml").read_text())["groups"][0]["rules"]
}
DASHBOARD = json.loads((ROOT / "deploy" / "grafana" / "tallystick.json").read_text())
PAGE = (ROOT / "docs" / "operations" / "monitor.md").read_text()
WITHIN_S = 60.0


def test_the_rules_pass_their_unit_tests() -> None:
    subprocess.run(["promtool", "check", "rules", FOLDER / "rules.yml"], check=True)
    subprocess.run(["promtool", "test", "rules", FOLDER / "rules_test.yml"], check=True)


@pytest.mark.parametrize(
    ("nodes", "wanted"),
    [({"a": (1, 5), "b": (0, 9)}, 5), ({"b": (0, 9), "c": (0, 7)}, 9), ({"a": (1, None)}, 0)],
    ids=["leader", "leader down", "no runs"],
)
def test_the_query_for_autoscaling_has_a_result_while_any_node_answers(tmp_path, nodes, wanted) -> None:
    series = {f'tallystick_is_leader{{instance="{name}"}}': leads for name, (leads, _) in nodes.items()}
    for name, (_, ready) in nodes.items():
        for metric, value in () if ready is None else (("ready", ready - 1), ("running", 1)):
            series[f'tallystick_{metric}_runs{{instance="{name}",namespace="shop",workflow="w"}}'] = value
    query = PAGE.partition("### Scale workers")[2].split("```")[1].removeprefix("text")
    test = {
        "input_series": [{"series": name, "values": str(value)} for name, value in series.items()],
        "promql_expr_test": [{"expr": query, "exp_samples": [{"labels": "{}", "value": wanted}]}],
    }
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"tests": [{"interval": "1m", **test}]}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


def test_each_alert_is_tested_and_documented() -> None:
    assert set(re.findall(r"alertname: (\w+)", (FOLDER / "rules_test.yml").read_text())) == set(RULES)
    assert set(re.findall(r"`(Tallystick\w+)`", PAGE)) == set(RULES)


@contextlib.contextmanager
def prometheus(folder: Path, address: str, targets: Sequence[str]) -> Iterator[None]:
    """Run Prometheus with our configuration, in the folder of the certificates."""
    config = yaml.safe_load((FOLDER / "prometheus.yml").read_text())
    config["global"]["scrape_interval"] = "1s"
    config["scrape_configs"][0]["static_configs"] = [{"targets": list(targets)}]
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    shutil.copy(FOLDER / "rules.yml", folder)
    subprocess.run(["promtool", "check", "config", "prometheus.yml"], cwd=folder, check=True)
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=series", f"--web.listen-address={address}"]
    with subprocess.Popen(["prometheus", *flags], cwd=folder) as process:
        try:
            yield
        finally:
            process.kill()


async def wait_for_series(address: str, query: str) -> None:
    def has_series() -> bool:
        url = f"http://{address}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
        opener = urllib.request.OpenerDirector()  # without proxies, and without exceptions for statuses
        opener.add_handler(urllib.request.HTTPHandler())
        with contextlib.suppress(OSError), opener.open(url, timeout=WITHIN_S) as answer:
            return answer.status == 200 and bool(json.load(answer)["data"]["result"])
        return False

    await eventually(lambda: asyncio.to_thread(has_series), within_s=WITHIN_S, what=f"a result of {query}")


def queries() -> Iterator[str]:
    """All queries, changed so that they have a result whenever their series exist and match."""
    for rule in RULES.values():
        query = re.sub(r" (==|<|>) ", r" \1 bool ", rule).replace("offset 1m", "offset 1s")
        # These nodes have no key. They have their first rules, unless the one with the full disk leads.
        yield query.replace("waits_.+", "off").replace("log|off", "enforce|none")
    for panel in DASHBOARD["panels"]:
        for target in panel["targets"]:
            query = target["expr"].removesuffix(" or vector(0)")
            yield query.replace("$job", "tallystick").replace("$__rate_interval", "1m")
    yield from (each.replace('="shop"', '!=""') for each in re.findall(r"```text\n(sum.*?)```", PAGE, re.DOTALL))
    yield from set(re.findall(r"tallystick_\w+", json.dumps(DASHBOARD["templating"])))
    for name in re.findall(r"`(tallystick_\w+)`", PAGE):
        yield f"{name} or {name}_count"


async def test_every_query_has_data_and_real_faults_meet_their_rules(tmp_path: Path) -> None:
    certs, addresses = tmp_path / "certs", FreeAddresses()
    await tallystick("certs", certs, "--days=10", "--client=client", "--client=prometheus")
    server, http = next(addresses), {node_id: next(addresses) for node_id in "abc"}
    flags = {node_id: [f"--http-address={address}"] for node_id, address in http.items()}
    flags["c"].append(f"--disk-reserve-bytes={1 << 50}")
    with prometheus(certs, server, list(http.values())):
        admins = ("client", "prometheus")  # A grant is a write, which the node with the full disk may refuse.
        async with Cluster(tmp_path / "nodes", certs=certs, admins=admins, node_flags=flags, contexts=False) as cluster:
            # These need a run, which cannot be started while the node with the full disk may be the leader.
            of_workflows = {
                each for each in queries() if re.search(r"tallystick_(\w+_run(s|_seconds)|\w*workers)", each)
            }
            for query in set(queries()) - of_workflows:
                await wait_for_series(server, query)
            await wait_for_series(server, "count(tallystick_has_leader == 1) == 3")
            await wait_for_series(server, "tallystick_journal_sync_seconds_count > 0")
            await wait_for_series(server, "(tallystick_certificate_expiry_timestamp_seconds - time()) / 86400 > 9 < 11")
            await wait_for_series(server, f'tallystick_refused_writes_total{{instance="{http["c"]}"}}')

            async with connect(cluster.endpoint("c"), tls=client_tls(certs, "client"), pinned=True) as client:
                with contextlib.suppress(Unavailable):
                    await client.agent("x").record("refused", timeout_s=5)
            await wait_for_series(server, 'tallystick_refused_writes_total{reason="DISK_FULL"} > 0')
            for alert in ("WritesRefused", "DiskNearlyFull", "Alarm", "CertificateExpires"):
                await wait_for_series(server, RULES[f"Tallystick{alert}"])

            cluster.kill("c")
            async with cluster.connect(timeout_s=WITHIN_S) as client:
                await client.agent("x").record("without-c")
                await client.agent("waits").start("unserved")
            for alert in ("NodeDown", "MemberUnreachable", "ReplicationLag"):
                await wait_for_series(server, RULES[f"Tallystick{alert}"].replace("offset 1m", "offset 1s"))
            for query in (*of_workflows, RULES["TallystickNoWorker"]):
                await wait_for_series(server, query)
            cluster.kill("b")
            await wait_for_series(server, RULES["TallystickNoLeader"])
