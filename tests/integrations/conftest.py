"""Shared by the tests of all frameworks: one cluster for a run, and an environment in which no service is called."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from tallystick.testing import LocalCluster
from tests.cluster.harness.docs import ROOT, Reader

pytest.register_assert_rewrite("tests.integrations.durable_scenario")

# Before any framework is imported. With a key or with tracing, they call their makers or look for cloud credentials.
for _name in list(os.environ):
    if re.search(r"API_KEY|_TOKEN$|^(ANTHROPIC|AWS|AZURE|CLAUDE|GOOGLE|OPENAI|OTEL|TALLYSTICK)_", _name):
        del os.environ[_name]
os.environ.update(
    OPENAI_AGENTS_DISABLE_TRACING="1",
    LANGSMITH_TRACING="false",
    LANGCHAIN_TRACING_V2="false",
    AWS_EC2_METADATA_DISABLED="true",
    NO_GCE_CHECK="true",
)


@pytest.fixture(scope="session")
def cluster():
    """Three nodes, blocking. A test that breaks something repairs it."""
    with LocalCluster(3).sync() as running:
        yield running


@pytest.fixture
def endpoints(cluster):
    return ",".join(cluster.endpoints)


@pytest.fixture
def namespace():
    return f"test-{uuid.uuid4().hex[:12]}"


@pytest.fixture
def run_page(endpoints, tmp_path, monkeypatch):
    """Runs every example of a page, by the rules of `tests/cluster/harness/docs.py`."""
    monkeypatch.chdir(tmp_path)
    return lambda page: asyncio.run(Reader(endpoints, tmp_path).run(page))


@pytest.fixture
def run_example(tmp_path):
    """Runs a program of `examples/` in the test's folder, and returns its output. Its exit code must be 0."""

    def run(name, *arguments):
        command = [sys.executable, str(Path(ROOT, "examples", name)), *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run
