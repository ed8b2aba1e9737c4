"""Builds `tallystick restore` commands with the settings of the restored cluster's nodes."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.cluster.harness.cluster import Cluster


async def tallystick(*words: str | Path, check: bool = True) -> subprocess.CompletedProcess[str]:
    """What the command line prints."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("TALLYSTICK_")}
    command = [sys.executable, "-m", "tallystick_node.cli", *map(str, words)]
    done = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, check=False, timeout=120, env=environment
    )
    assert not check or done.returncode == 0, f"{words[0]} ended with {done.returncode}: {done.stderr}"
    return done


async def back_up(cluster: Cluster, file: Path, *node_ids: str) -> dict[str, Any]:
    """Makes a backup, at any node or at one of these; what the command says of it."""
    endpoints = ",".join(cluster.endpoint(node_id) for node_id in node_ids or cluster.node_ids)
    found: dict[str, Any] = json.loads((await tallystick("backup", file, "--json", "-e", endpoints)).stdout)
    return found


def restore_words(source: Path, cluster: Cluster, node_id: str, restore_id: str = "") -> list[str | Path]:
    """The command line that restores a node of a cluster that is about to start."""
    settings = cluster.nodes[node_id].plan.command()
    settings = [word for word in settings[settings.index("serve") + 1 :] if "exit-with-parent" not in word]
    return ["restore", source, "--json", *(["--restore-id", restore_id] if restore_id else []), *settings]


async def restored(folder: Path, source: Path, node_ids: str = "abc", cluster_id: str = "restored") -> Cluster:
    """A cluster on other ports whose folders were restored; to be entered."""
    cluster = Cluster(folder, node_ids=tuple(node_ids), cluster_id=cluster_id)
    restore_id = ""
    for node_id in node_ids:
        said = json.loads((await tallystick(*restore_words(source, cluster, node_id, restore_id))).stdout)
        assert restore_id in ("", said["restore_id"])
        restore_id = said["restore_id"]
    return cluster
