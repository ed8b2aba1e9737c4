"""The systemd units: checked by systemd-analyze, and their commands traced to see that the sandbox allows them."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import re
import signal
import string
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import boto3
import pytest
from moto.server import ThreadedMotoServer

from tallystick import connect
from tallystick.testing.ports import FreeAddresses
from tests.cluster.harness.backup import restore_words, tallystick
from tests.cluster.harness.cluster import Cluster, client_tls
from tests.cluster.operations.test_backup import check_filled, fill

FOLDER = Path(__file__).parents[2] / "deploy" / "systemd"
NODE, BACKUP, WORKER = "tallystick.service", "tallystick-backup.service", "tallystick-worker.service"
WITHIN_S = 90.0
AWS = {
    "AWS_ACCESS_KEY_ID": "testing",
    "AWS_SECRET_ACCESS_KEY": "testing",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "no_proxy": "127.0.0.1",
}


def analyze(*words: str | Path) -> str:
    done = subprocess.run(["systemd-analyze", *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def installed(name: str, root: Path) -> str:
    """The text of a file, with this program and with the system's folders below `root`."""
    text = re.sub(r"/(etc|var)/", rf"{root}/\1/", (FOLDER / name).read_text())
    return text.replace("/opt/tallystick/bin", str(Path(sys.executable).parent))


def settings(name: str, root: Path) -> dict[str, str]:
    return dict(re.findall(r"^(\w+)=(.*)$", installed(name, root), re.MULTILINE))


def test_the_units_are_valid(tmp_path: Path) -> None:
    units = [tmp_path / name for name in (NODE, BACKUP, WORKER, "tallystick-backup.timer")]
    for unit in units:
        unit.write_text(installed(unit.name, tmp_path))
    assert "tallystick" not in analyze("verify", *units)  # an unknown setting is only a warning


@pytest.mark.parametrize("name", [NODE, BACKUP, WORKER])
def test_the_exposure_is_at_most_2_of_10(name: str) -> None:
    assert "Overall exposure" in analyze("security", "--offline=true", "--threshold=20", FOLDER / name)


@pytest.mark.parametrize("name", [NODE, BACKUP, WORKER])
def test_data_stays_out_of_core_files_swap_and_other_users_reach(name: str, tmp_path: Path) -> None:
    wanted = {"LimitCORE": "0", "MemorySwapMax": "0", "UMask": "0077", "NoNewPrivileges": "yes"}
    assert wanted.items() <= settings(name, tmp_path).items()


@functools.cache
def system_calls(name: str) -> frozenset[str]:
    if not name.startswith("@"):
        return frozenset([name])
    members = re.findall(r"^ +([@\w-]+)$", analyze("syscall-filter", name), re.MULTILINE)
    return frozenset().union(*map(system_calls, members))


DENY_WRITE_EXECUTE = (
    "import ctypes, os, sys; ctypes.CDLL(None).prctl(65, 1, 0, 0, 0); os.execvp(sys.argv[1], sys.argv[1:])"
)
"""Runs a command with PR_SET_MDWE, as `MemoryDenyWriteExecute` does from Linux 6.3 on."""


@contextlib.contextmanager
def traced(name: str, root: Path, variables: Mapping[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run the command of a unit, and check afterwards that it did nothing that the unit forbids."""
    unit, file = settings(name, root), root / f"{name}.trace"
    state, private = root / "var" / "lib" / unit["StateDirectory"], root / "var" / "tmp"
    for folder in (state, private):
        folder.mkdir(parents=True, exist_ok=True)
    command = [string.Template(word).substitute(variables) for word in unit["ExecStart"].split()]
    own = dict([unit["Environment"].split("=")])
    inherited = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
    environment = {**own, **inherited, "HOME": str(state), "TMPDIR": str(private), **variables}
    tracing = [sys.executable, "-c", DENY_WRITE_EXECUTE, "strace", "-Df", "-s0", "-o", file]
    with subprocess.Popen([*tracing, *command], env=environment, cwd="/") as process:
        try:
            yield process
        finally:
            process.kill()
    trace = file.read_text()
    assert {"execve"} < set(re.findall(r"^\d+ +([a-z]\w+)\(", trace, re.MULTILINE))
    assert not set(re.findall(r"^\d+ +(?!syscall_)(\w+)\(", trace, re.MULTILINE)) - system_calls(
        unit["SystemCallFilter"]
    )
    assert set(re.findall(r" socket\((AF_\w+)", trace)) <= set(unit["RestrictAddressFamilies"].split())
    # Some builds of libffi ask for one such page when ctypes is imported, and do without it if the kernel refuses.
    refused_page = r"mmap\(NULL, 4096, PROT_READ\|PROT_WRITE\|PROT_EXEC, .*(EACCES|unfinished)"
    assert not re.findall(r"PROT_WRITE\|PROT_EXEC|mprotect\(.*PROT_EXEC", re.sub(refused_page, "", trace))
    written = {path for path in re.findall(r'"(/[^"]+)", O_(?:WRONLY|RDWR)', trace) if "__pycache__" not in path}
    assert written
    assert not [
        path for path in written if not path.startswith((f"{state}/", str(private), "/dev/null", "/proc/self/"))
    ]


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    for name, value in AWS.items():
        monkeypatch.setenv(name, value)
    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0)
    server.start()
    yield f"http://127.0.0.1:{server.get_host_and_port()[1]}"
    server.stop()


@pytest.mark.timeout(400)
async def test_a_node_and_its_backups_stay_in_the_sandbox_and_are_restored(tmp_path: Path, s3: str) -> None:
    etc, addresses = tmp_path / "etc" / "tallystick", FreeAddresses()
    etc.parent.mkdir()
    await tallystick("certs", etc, "--node=a", "--client=backup", "--admin=client")
    endpoint = next(addresses)
    (etc / "node.toml").write_text(f"""
        node_id = "a"
        cluster_id = "prod"
        data_folder = "{tmp_path}/var/lib/tallystick"
        client_address = "{endpoint}"
        peer_address = "{next(addresses)}"
        http_address = "{next(addresses)}"
        audit = true
        access_admins = ["backup"]
        tls_ca = "{etc}/ca.pem"
        tls_cert = "{etc}/node-a.pem"
        tls_key = "{etc}/node-a-key.pem"
    """)
    store = boto3.Session().client("s3", endpoint_url=s3, region_name="us-east-1")
    store.create_bucket(Bucket="timer")
    bucket = f"s3://timer/daily?endpoint={s3}&region=us-east-1"
    variables = {**settings("backup.env", tmp_path), **AWS, "TALLYSTICK_ENDPOINTS": endpoint}

    with traced(NODE, tmp_path, {}) as node:
        async with connect(endpoint, namespace="demo", tls=client_tls(etc, "backup"), timeout_s=WITHIN_S) as client:
            await fill(client)
        for target in (variables["BACKUP_TO"], bucket):
            with traced(BACKUP, tmp_path, {**variables, "BACKUP_TO": target}) as backup:
                assert await asyncio.to_thread(backup.wait, WITHIN_S) == 0
            if target != bucket:  # Only a complete backup that the new one covers is ever removed.
                (first,) = (tmp_path / "var" / "lib" / "tallystick-backups").glob("prod-*.tar")
                store.put_object(Bucket="timer", Key="daily/prod-20200131T120000Z.tar", Body=first.read_bytes())
        node.send_signal(signal.SIGTERM)
        assert await asyncio.to_thread(node.wait, WITHIN_S) == 0

    assert (tmp_path / f"{NODE}.trace").read_text().count("prctl(PR_SET_DUMPABLE") == 2  # the node and its worker
    assert len(list((tmp_path / "var" / "lib" / "tallystick-backups").glob("prod-*.tar"))) == 1
    (kept,) = store.list_objects_v2(Bucket="timer")["Contents"]
    assert "20200131" not in kept["Key"]
    new = Cluster(tmp_path / "new", node_ids=["a"], cluster_id="restored", certs=etc)
    await tallystick(*restore_words(bucket, new, "a"))
    async with new, new.connect(timeout_s=WITHIN_S) as client:
        await check_filled(client)
