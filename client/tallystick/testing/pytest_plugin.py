"""Pytest plugin with fixtures for local clusters. A failed test reports the faults, the calls and the logs.

    def test_my_agent(tallystick_cluster):                      # blocking: a SyncLocalCluster
        with tallystick_cluster.connect("demo") as client: ...

    async def test_my_agent(tallystick_async_cluster):          # with pytest-asyncio: a LocalCluster
        async with tallystick_async_cluster.connect("demo") as client: ...

    @pytest.mark.tallystick(nodes=5)                            # arguments of the cluster
    def test_my_agent(tallystick_shared_cluster):               # or tallystick_async_shared_cluster
        with tallystick_shared_cluster.connect() as client: ... # in a namespace of this test

    pytest --tallystick-nodes=5 --tallystick-keep

- The first two fixtures start a cluster for each test. The shared ones start one for each process and marker.
- Pytest always loads this file, so it imports the cluster only when a fixture is used.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import pytest

from tallystick.testing import pytest_reports

if TYPE_CHECKING:
    from tallystick.testing.local_cluster import LocalCluster
    from tallystick.testing.shared_clusters import SharedCluster, SharedClusters
    from tallystick.testing.sync_cluster import SyncLocalCluster

_CLUSTER: Final = pytest.StashKey["LocalCluster"]()
_MARKER: Final = "tallystick(nodes=3, flags=(), token_ports=False)"
_ARGUMENTS: Final = ("nodes", "flags", "token_ports")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the plugin's options."""
    group = parser.getgroup("tallystick")
    group.addoption(
        "--tallystick-nodes", type=int, default=3, metavar="N", help="number of nodes of a test's cluster (default: 3)"
    )
    group.addoption(
        "--tallystick-keep",
        action="store_true",
        help="keep the nodes' data and logs, below pytest's temporary folder (--basetemp), and print the path",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker and the reports, and the asyncio fixtures if pytest-asyncio is loaded."""
    config.addinivalue_line("markers", f"{_MARKER}: arguments of the LocalCluster of a tallystick fixture")
    config.pluginmanager.register(pytest_reports, "tallystick-reports")
    if any(config.pluginmanager.hasplugin(name) for name in ("asyncio", "pytest_asyncio.plugin")):
        from tallystick.testing import pytest_async_plugin

        config.pluginmanager.register(pytest_async_plugin, "tallystick-asyncio")


@pytest.fixture
def tallystick_cluster(request: pytest.FixtureRequest) -> Iterator[SyncLocalCluster]:
    """A running cluster of real nodes on this machine, blocking."""
    with make_cluster(request).sync() as cluster:
        yield cluster


@pytest.fixture
def tallystick_shared_cluster(_tallystick_shared: SharedCluster, tallystick_namespace: str) -> SyncLocalCluster:
    """A blocking cluster of real nodes that other tests use too, one after the other. It has no faults at first.

    Its clients use `tallystick_namespace` unless they are given another one.
    """
    from tallystick.testing.shared_clusters import in_namespace

    return in_namespace(_tallystick_shared.blocking, tallystick_namespace)


@pytest.fixture
def tallystick_async_shared_cluster(_tallystick_shared: SharedCluster, tallystick_namespace: str) -> LocalCluster:
    """The same cluster as `tallystick_shared_cluster`, for asyncio. It works on any event loop."""
    from tallystick.testing.shared_clusters import in_namespace

    return in_namespace(_tallystick_shared.cluster, tallystick_namespace)


@pytest.fixture
def tallystick_namespace(request: pytest.FixtureRequest) -> str:
    """A namespace for this test alone: its name and a random suffix."""
    from tallystick.testing.shared_clusters import new_namespace

    return new_namespace(request.node.name)


@pytest.fixture(scope="session")
def _tallystick_clusters() -> Iterator[SharedClusters]:
    from tallystick.testing.shared_clusters import SharedClusters

    clusters = SharedClusters()
    yield clusters
    clusters.close()


@pytest.fixture
def _tallystick_shared(request: pytest.FixtureRequest, _tallystick_clusters: SharedClusters) -> Iterator[SharedCluster]:
    with _tallystick_clusters.use(repr(_arguments(request)), lambda: make_cluster(request)) as shared:
        request.node.stash[_CLUSTER] = shared.cluster
        yield shared


def make_cluster(request: pytest.FixtureRequest) -> LocalCluster:
    """Return a cluster for the test's markers and the command-line options, not started yet."""
    from tallystick.testing.local_cluster import LocalCluster

    folder = None
    if request.config.getoption("--tallystick-keep"):
        factory: pytest.TempPathFactory = request.getfixturevalue("tmp_path_factory")
        folder = factory.mktemp("tallystick")
    cluster = LocalCluster(**_arguments(request), folder=folder)
    request.node.stash[_CLUSTER] = cluster
    return cluster


def _arguments(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Return the arguments of the test's cluster. A function's marker overrides those of its class and module."""
    arguments = {"nodes": request.config.getoption("--tallystick-nodes"), "flags": (), "token_ports": False}
    for marker in reversed(list(request.node.iter_markers("tallystick"))):
        if marker.args:
            _refuse("takes its arguments by name")
        for name, value in marker.kwargs.items():
            if name not in _ARGUMENTS:
                _refuse(f"has no argument {name!r}")
            if name != "token_ports" and not _is_texts(value) and not (name == "nodes" and type(value) is int):
                _refuse(f"needs {'a number or ' * (name == 'nodes')}a list of texts as {name}, not {value!r}")
            arguments[name] = tuple(value) if _is_texts(value) else value
    return arguments


def _is_texts(value: object) -> bool:
    return isinstance(value, Sequence) and not isinstance(value, str) and all(isinstance(each, str) for each in value)


def _refuse(why: str) -> None:
    pytest.fail(f"the marker tallystick {why}: write @pytest.mark.{_MARKER}, or a part of it", pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the path of kept data to a test's report."""
    report = yield
    cluster = item.stash.get(_CLUSTER, None)
    if cluster is not None and report.when == "teardown" and item.config.getoption("--tallystick-keep"):
        report.user_properties.append(("tallystick_folder", str(cluster.folder)))
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the paths of kept data."""
    for reports in terminalreporter.stats.values():
        for report in reports:
            for name, folder in getattr(report, "user_properties", ()):
                if name == "tallystick_folder":
                    terminalreporter.write_line(f"tallystick: {report.nodeid} left its nodes' data in {folder}")
