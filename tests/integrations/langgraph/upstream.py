"""Runs LangGraph's own tests against the saver and the store: `make test-langgraph-suite`.

It downloads the source package of the newest tested version, and runs those of its tests that take a checkpointer or a
store, in an environment of their own. Arguments go to pytest.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tallystick.testing import LocalCluster
from tests.integrations.__main__ import install, settings

NEEDED = ("httpx", "meteorjson", "pycryptodome", "pytest-mock", "pytest-repeat", "redis", "syrupy")
"""Packages that LangGraph's tests import."""

# Without the services of LangGraph's own CI, and without calls of its makers.
ENVIRONMENT = {"NO_DOCKER": "true", "LANGSMITH_TRACING": "false", "LANGCHAIN_TRACING_V2": "false"}


def unpack_tests(folder):
    """Puts only the tests of the source package into a folder, so that they import the installed LangGraph."""
    version = settings("langgraph")["newest"]["langgraph"]
    download = ["pip", "download", "--quiet", "--no-deps", "--no-binary", "langgraph", "--dest", folder]
    subprocess.run([sys.executable, "-m", *download, f"langgraph=={version}"], check=True)
    name = f"langgraph-{version}"
    members = [f"{name}/tests", f"{name}/uv.lock"]
    subprocess.run(["tar", "-xf", f"{name}.tar.gz", "--strip-components=1", *members], cwd=folder, check=True)
    shutil.copy(Path(__file__).with_name("upstream_fixtures.py"), folder)
    with (folder / "tests" / "conftest.py").open("a") as conftest:
        conftest.write("\nfrom upstream_fixtures import *\n")


def match_lock_file(python, folder):
    """Leaves only the langchain-core that the tests were written for, since they compare its events exactly."""
    locked = {each["name"]: each.get("version") for each in tomllib.loads((folder / "uv.lock").read_text())["package"]}
    for change in (["uninstall", "langchain"], ["install", f"langchain-core=={locked['langchain-core']}"]):
        subprocess.run([sys.executable, "-m", "uv", "--quiet", "pip", *change, "--python", python], check=True)


def main():
    python = install("langgraph", "newest", name_suffix="-suite", more=NEEDED)
    with tempfile.TemporaryDirectory() as folder, LocalCluster(1).sync() as cluster:
        unpack_tests(Path(folder))
        match_lock_file(python, Path(folder))
        command = [python, "-m", "pytest", "-q", "-p", "no:asyncio", "--timeout=300", "--snapshot-warn-unused"]
        environment = os.environ | ENVIRONMENT | {"SUITE_ENDPOINTS": ",".join(cluster.endpoints)}
        return subprocess.run([*command, *sys.argv[1:]], cwd=folder, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
