"""Builds the images with buildah from the files of `download-inputs`, and runs a node and a worker in them."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).resolve().parents[2]
INPUTS: Final = ROOT / "build" / "image"
Buildah = Callable[..., str]

pytestmark = [pytest.mark.root, pytest.mark.timeout(1800)]

_USE_A_NODE: Final = """
tallystick serve --node-id a --client-address 127.15.0.1:7420 --peer-address 127.15.0.1:7421 &
trap 'kill $!; wait $!' EXIT
export TALLYSTICK_ENDPOINTS=127.15.0.1:7420 TALLYSTICK_TIMEOUT=120
tallystick context create "$0"
tallystick backup /var/backups/tallystick
tallystick context list
"""
_USE_A_WORKER: Final = """
tallystick serve --node-id a --client-address 127.15.0.1:7420 --peer-address 127.15.0.1:7421 >&2 &
node=$!
export TALLYSTICK_ENDPOINTS=127.15.0.1:7420 TALLYSTICK_TIMEOUT=120
tallystick work flows >&2 &
trap 'set +e; kill $!; wait $!; kill $node; wait $node' EXIT
python -c '
import tallystick.sync
with tallystick.sync.connect(timeout_s=120) as client:
    print(client.agent("a").start("describe").result(timeout_s=120))
'
"""
_FLOWS: Final = """
import os

import hatchling
import tallystick


@tallystick.workflow
def describe(agent):
    return f"{os.getuid()} has {hatchling.__name__}"
"""


@pytest.fixture(scope="module")
def buildah(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Buildah]:
    """Runs buildah on a storage with the image `tallystick` and its container `node`."""
    folder = tmp_path_factory.mktemp("image")
    storage = ["--storage-driver=vfs", f"--root={folder}/storage", f"--runroot={folder}/run"]

    def run(*arguments: str | Path) -> str:
        return subprocess.check_output(["buildah", *storage, *arguments], text=True, cwd=folder / "clone")

    shutil.copytree(ROOT, folder / "clone", ignore=shutil.ignore_patterns(".venv", ".git", ".*_cache", "build"))
    shutil.copytree(INPUTS / "wheels", folder / "clone" / "wheels")
    run("from", "--name=base", "scratch")
    run("add", "base", INPUTS / "base.tar", "/")
    run("commit", "--rm", "base", "localhost/base")
    arguments = ["--build-arg=BASE=localhost/base", "--build-arg=PIP_NO_INDEX=1"]
    run("build", "--isolation=chroot", "--pull-never", *arguments, "-f", "deploy/Dockerfile", "-t", "tallystick", ".")
    run("from", "--name=node", "--pull-never", "localhost/tallystick")
    yield run
    shutil.rmtree(folder)


def shell(buildah: Buildah, script: str, *arguments: str, container: str = "node") -> str:
    return buildah("run", "--isolation=chroot", container, "--", "sh", "-ec", script, *arguments)


def test_it_serves_as_a_user_and_has_no_compiler_or_sources(buildah: Buildah) -> None:
    config = json.loads(buildah("inspect", "--type=image", "localhost/tallystick"))["OCIv1"]["config"]
    assert config["Entrypoint"] + config["Cmd"] == ["tallystick", "serve"]
    assert "TALLYSTICK_HARDEN_PROCESS=true" in config["Env"]
    assert shell(buildah, "python -c 'import boto3'; id -u") == "10001\n"
    assert shell(buildah, "for name in cc gcc clang; do command -v $name || true; done; test ! -e /source") == ""


def test_a_node_keeps_its_data_and_writes_only_to_volumes(buildah: Buildah) -> None:
    shell(buildah, _USE_A_NODE, "first")
    assert {"first", "second"} <= set(shell(buildah, _USE_A_NODE, "second").split())
    root = buildah("mount", "node").strip()
    written = subprocess.check_output(["find", root, "-uid", "10001", "-printf", "/%P\n"], text=True).splitlines()
    assert "/var/lib/tallystick/state.db" in written
    assert [path for path in written if not path.startswith(("/var/lib/tallystick", "/var/backups/tallystick"))] == []


def test_a_worker_runs_a_project_with_its_requirements_as_a_user(buildah: Buildah, tmp_path: Path) -> None:
    shutil.copytree(INPUTS / "wheels", tmp_path / "wheels")
    # The node's image lacks hatchling, and the inputs have it.
    (tmp_path / "requirements.txt").write_text("--no-index\n--find-links wheels\nhatchling\n")
    (tmp_path / "flows.py").write_text(_FLOWS)
    (tmp_path / "flows.py").chmod(0o600)
    (tmp_path / ".env").write_text("KEY=secret\n")
    buildah("tag", "localhost/tallystick", "localhost/tallystick:local")
    dockerfile = ROOT / "deploy" / "worker.Dockerfile"
    buildah("build", "--isolation=chroot", "--pull-never", "-f", dockerfile, "-t", "tallystick-worker", tmp_path)
    buildah("from", "--name=worker", "--pull-never", "localhost/tallystick-worker")
    assert shell(buildah, _USE_A_WORKER, container="worker") == "10001 has hatchling\n"
    assert ".env" not in shell(buildah, "ls -A /app", container="worker").split()
