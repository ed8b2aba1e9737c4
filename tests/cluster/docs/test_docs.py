"""The README and the docs as their readers use them: every example runs, on three nodes.

`tests/cluster/harness/docs.py` has the rules of the pages. Those of `docs/integrations/` run in `tests/integrations/`.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import pytest
import pytest_asyncio

import tallystick
from tallystick import ops
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.docs import (
    ENCRYPTION_PAGE,
    HTTP_PAGE,
    MODEL_PAGES,
    PRODUCTION_PAGE,
    PYTEST_S,
    ROOT,
    Reader,
    blocks,
    cli_command,
)

PAGES: Final = (
    "README.md",
    "CONTRIBUTING.md",
    *sorted(str(p.relative_to(ROOT)) for p in (ROOT / "docs").rglob("*.md") if p.parent.name != "integrations"),
)
RECOVER: Final = "docs/operations/recover.md"
TLS_PAGES: Final = {"docs/operations/deploy.md": "\nann\n", "docs/operations/access.md": ""}
"""Pages that need TLS, each with a part of its output."""
LONG_PAGES: Final = {
    "docs/tutorials/test-an-agent.md",
    "docs/guides/testing-simulation.md",
    "docs/operations/recover.md",
}
"""Pages that run whole test suites and searches, or that start several clusters."""
FOLDER_PAGES: Final = (
    "docs/guides/lower-level.md",
    "docs/guides/runs.md",
    "docs/guides/workflows.md",
    "docs/how-to/recipes.md",
    "docs/how-to/tags.md",
)
"""Pages whose blocks need neither a cluster nor the names of an earlier block."""

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def plain(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """Three nodes without TLS, for all pages but one."""
    async with Cluster(tmp_path_factory.mktemp("docs")) as running:
        yield running


def _endpoints(cluster):
    return ",".join(cluster.endpoint(node_id) for node_id in cluster.node_ids)


@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, marks=pytest.mark.long if page in LONG_PAGES else ())
        for page in PAGES
        if page not in {*TLS_PAGES, *MODEL_PAGES, *FOLDER_PAGES, ENCRYPTION_PAGE, HTTP_PAGE, PRODUCTION_PAGE}
        and blocks(page)
    ],
)
async def test_every_example_of_a_page_runs(
    plain: Cluster, page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    await Reader(_endpoints(plain), tmp_path).run(page)


@pytest.mark.parametrize("page", FOLDER_PAGES)
async def test_every_example_of_a_page_runs_as_it_is_copied(
    page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    async with tallystick.connect("./agents") as client:
        await client.overview()  # This starts the folder's node once for all blocks.
        await Reader("", tmp_path).run(page, shares_names=False)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("page", TLS_PAGES)
async def test_every_example_of_a_page_with_tls_runs(
    page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    certs = tmp_path / "certs"
    cli_command("certs").main([str(certs)], standalone_mode=False)
    async with Cluster(tmp_path / "cluster", certs=certs) as cluster:
        environment = {
            "TALLYSTICK_TLS_CA": str(certs / "ca.pem"),
            "TALLYSTICK_TLS_CERT": str(certs / "client-client.pem"),
            "TALLYSTICK_TLS_KEY": str(certs / "client-client-key.pem"),
        }
        await Reader(_endpoints(cluster), tmp_path, environment).run(page)
    assert TLS_PAGES[page] in capsys.readouterr().out


@pytest.mark.long
async def test_a_lost_node_is_replaced_as_the_page_says(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.connect() as client:
        reader = Reader(_endpoints(cluster), tmp_path)
        await client.agent("x").append(ops.set("/n", 1))
        await cluster.wait_equal()
        cluster.kill("b")
        shutil.rmtree(tmp_path / "b")
        await cluster.start("b")
        command = "$ tallystick member replace b"
        assert any(command in block.text for block in blocks(RECOVER)), "the page says something else"
        words = command.removeprefix("$ tallystick ").split()
        await reader.command(sys.executable, "-m", "tallystick_node.cli", *words, within_s=PYTEST_S)
        assert "b" in [member.node_id for member in await client.members.list() if not member.is_learner]
        await cluster.wait_equal()
