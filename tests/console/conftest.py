"""One cluster, console and browser for all tests. The tests are blocking, as Playwright is here.

`SCREENSHOTS=<folder>` keeps the pictures of `tab.screenshots`.
"""

from __future__ import annotations

import uuid

import pytest

import tallystick.sync
from tallystick.testing import LocalCluster
from tests.console import demo_data
from tests.console.harness import Console, Tab, chromium


@pytest.fixture(scope="session")
def cluster():
    """Three nodes. A test that stops one starts it again."""
    with LocalCluster(nodes=3).sync() as running:
        yield running


@pytest.fixture(scope="session")
def endpoints(cluster):
    with cluster.connect() as client:
        return ",".join(client.endpoints)


@pytest.fixture(scope="session")
def demo(endpoints):
    """The name of the namespace with the agents of `demo_data.py`. Tests only read it."""
    with demo_data.running(endpoints):
        yield demo_data.NAMESPACE


@pytest.fixture
def client(endpoints):
    """A blocking client of a new namespace, `client.namespace`."""
    with tallystick.sync.connect(endpoints, namespace=f"t-{uuid.uuid4().hex[:8]}", actor="test", timeout_s=30) as made:
        yield made


@pytest.fixture(scope="session")
def console(endpoints):
    with Console(endpoints, "--timeout", "30") as running:
        yield running


@pytest.fixture(scope="session")
def browser():
    with chromium() as running:
        yield running


@pytest.fixture(scope="session")
def shared_tab(browser, console):
    with Tab(browser, console) as opened:
        yield opened


@pytest.fixture
def tab(shared_tab, console):
    """The tab of all tests: `page = tab.open(path)`. Fails the test after an error in the browser or the console."""
    known = len(console.errors())
    shared_tab.page.set_viewport_size({"width": 1400, "height": 900})
    yield shared_tab
    if shared_tab.page.url.startswith(shared_tab.base):
        shared_tab.page.evaluate("emitEvent('sub_pages_open', '/none')")  # ends the tasks of the page
    problems, shared_tab.problems[:] = list(shared_tab.problems), []
    assert problems == []
    assert "Traceback" not in console.errors()[known:], console.errors()[known:]
