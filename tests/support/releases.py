"""The source of released versions, for tests that run their nodes."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest


def unpack_release(commit: str, folder: Path) -> dict[str, str]:
    """Unpack a release into a folder, and return the environment variables with which Python imports it."""
    packages = "client", "node"
    archive = ["git", "-C", str(Path(__file__).parents[2]), "archive", commit, *packages]
    if (source := subprocess.run(archive, capture_output=True, check=False)).returncode:
        pytest.skip(f"commit {commit}, the released version, is not in this clone")
    unpack = ["tar", "-xC", str(folder)]
    subprocess.run(unpack, input=source.stdout, check=True)
    return {"PYTHONPATH": os.pathsep.join(str(folder / each) for each in packages)}
