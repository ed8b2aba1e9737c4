"""A user's own runs of pytest: reports of failed tests, the marker, and shared clusters."""

import os
import re
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor

import pytest

from tallystick import ops
from tallystick.testing import History, agent_log, check_linearizability, check_revisions, check_sessions

ASYNCIO = ("-p", "pytest_asyncio.plugin", "-o", "asyncio_default_fixture_loop_scope=function", "--asyncio-mode=auto")
SECTION = "- tallystick nodes -"


def run_pytest(folder, tests, *options):
    (folder / "test_it.py").write_text(textwrap.dedent(tests))
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "TALLYSTICK_"))}
    plugins = ("-p", "tallystick.testing.pytest_plugin", "-p", "no:cacheprovider", "-p", "pytest_timeout")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, "--strict-markers", "--tb=short", "-W", "error", *options],
        cwd=folder,
        env={**environment, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "TMPDIR": str(folder)},
        capture_output=True,
        text=True,
        timeout=170,
        check=False,
    )
    return done.stdout + done.stderr


def failures(said):
    parts = re.split(r"^_+ (?:ERROR at setup of )?(test_\w+) _+$", said.partition("short test summary")[0], flags=re.M)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


@pytest.mark.long
def test_each_cluster_of_a_failed_test_is_reported_once_also_with_xdist(tmp_path):
    tests = """
        import signal
        from concurrent.futures import ThreadPoolExecutor
        import pytest
        from tallystick.testing import SimCluster

        async def wrong(cluster):
            await cluster.connect(name="booker").agent("trip").rehydrate()
            cluster.pause("a")
            raise ValueError("wrong")

        def simulate(seed):
            with SimCluster(nodes=1, seed=seed) as cluster:
                cluster.run(wrong)

        def test_block():
            simulate(1)

        def test_threads():
            with ThreadPoolExecutor(1) as pool:
                errors = [pool.submit(simulate, seed).exception() for seed in (2, 3)]
            raise ExceptionGroup("both", errors)

        def test_expected():
            with pytest.raises(ValueError):
                simulate(4)

        def test_without_a_cluster():
            assert False

        def test_after_the_block():
            with SimCluster(nodes=1, seed=5) as cluster:
                leader = cluster.run(SimCluster.wait_for_leader)
            assert leader == "b"

        async def alarm_in_a_callback(cluster):
            cluster.loop.call_soon(signal.raise_signal, signal.SIGALRM)
            await cluster.sleep(1)

        @pytest.mark.timeout(100)
        def test_timeout():
            with SimCluster(nodes=1, seed=7) as cluster:
                cluster.run(alarm_in_a_callback)

        @pytest.fixture(scope="module")
        def own():
            with SimCluster(nodes=1, seed=6) as cluster:
                yield cluster

        def test_first(own):
            with pytest.raises(ValueError):
                own.run(wrong)

        def test_second(own):
            own.fill_disk("a")
            assert False

        @pytest.mark.tallystick(nodse=5)
        def test_unknown(tallystick_cluster): ...

        @pytest.mark.tallystick(flags="--log-level=debug")
        def test_text(tallystick_shared_cluster): ...
    """
    said = run_pytest(tmp_path, tests, "-p", "xdist.plugin", "-n1")
    assert "6 failed, 2 passed, 2 errors" in said, said
    told = failures(said)
    seeds = {name: re.findall(r"SimCluster\(nodes=1, seed=(\d)\)", text) for name, text in told.items()}
    assert seeds["test_block"] == ["1"] and seeds["test_threads"] == ["2", "3"] and seeds["test_second"] == ["6"]
    assert seeds["test_without_a_cluster"] == [] and seeds["test_after_the_block"] == ["5"]
    assert re.search(rf"{SECTION}.*pause a.*booker +rehydrate +trip +ok.*Logs:", told["test_block"], re.S)
    assert re.search(r"pause a  \(in effect when this test began\).*fill disk.*Calls: none", told["test_second"], re.S)
    assert re.search(r"Timeout: Timeout .*seed=7.*1 task: alarm_in_a_callback", told["test_timeout"], re.S), said
    assert "has no argument 'nodse': write @pytest.mark.tallystick(nodes=3," in told["test_unknown"]
    assert "needs a list of texts as flags" in told["test_text"]


@pytest.mark.long
def test_a_shared_cluster_is_healed_or_replaced_between_tests(tmp_path):
    tests = """
        import asyncio, time
        import pytest
        from tallystick import ops
        from tallystick.testing import LocalCluster

        pytestmark = pytest.mark.tallystick(nodes=1)
        folders = []

        def check(cluster, *, is_new):
            assert (cluster.folder not in folders) == is_new
            folders.append(cluster.folder)
            with cluster.connect() as client:
                assert client.namespace == cluster.namespace
                done = client.agent("x").append(ops.set("/n", 1), expected_seq=0)
                assert abs(done.time_unix_ms / 1000 - time.time()) < 600

        @pytest.mark.tallystick(nodes=3)
        class TestThree:
            def test_faults(self, tallystick_shared_cluster):
                cluster = tallystick_shared_cluster
                check(cluster, is_new=True)
                with cluster.connect("given", name="booker") as client:
                    assert client.agent("x").rehydrate().seq == 0 and client.namespace == "given"
                cluster.kill("a")
                cluster.pause("b")
                cluster.fill_disk("c")
                cluster.partition(["c"], ["clients"])
                cluster.fail_next(1000)

            def test_healed(self, tallystick_shared_cluster):
                cluster = tallystick_shared_cluster
                assert len(cluster.statuses()) == 3
                check(cluster, is_new=False)
                cluster.kill("a")  # c is needed for a majority
                with cluster.connect_via("b", name="booker") as client:
                    assert client.namespace == cluster.namespace
                with cluster.connect() as client:
                    client.agent("x").append(ops.set("/n", 2))

            @pytest.mark.timeout(2, func_only=True)
            async def test_waits(self, tallystick_async_shared_cluster):
                cluster = tallystick_async_shared_cluster
                assert isinstance(cluster, LocalCluster) and cluster.folder in folders
                await cluster.cut("clients", "a")
                async with cluster.connect_via("b") as client:
                    await client.agent("asker").ask("Book it?", id="book")

        def test_clock(tallystick_shared_cluster):
            check(tallystick_shared_cluster, is_new=True)
            assert tallystick_shared_cluster.node_ids == ("a",)
            tallystick_shared_cluster.jump_clock("a", 86400)

        def test_added(tallystick_shared_cluster):
            check(tallystick_shared_cluster, is_new=True)
            tallystick_shared_cluster.add_node("d")

        def test_replaced(tallystick_shared_cluster):
            check(tallystick_shared_cluster, is_new=True)
            assert tallystick_shared_cluster.node_ids == ("a", "d")
    """
    said = run_pytest(tmp_path, tests, *ASYNCIO)
    assert "2 failed, 4 passed" in said, said
    assert said.count(SECTION) == 2, said
    waits, replaced = said.split(SECTION)[1:]
    assert "cut clients -> a" in waits and "kill a" not in waits
    assert re.search(r"ask +asker +STILL WAITING\nWaiting:\n +1 task: test_waits \(.*test_it.py:\d+\)\nLogs:", waits)
    assert "LocalCluster(nodes=1)" in replaced and "assert ('a',) == ('a', 'd')" in said
    assert not list(tmp_path.glob("tallystick-*/*.log"))


@pytest.mark.long
def test_a_timeout_that_ends_the_process_reports_first(tmp_path):
    tests = """
        import shutil, threading
        import pytest
        from tallystick.testing import SimCluster

        @pytest.fixture
        def cluster():
            with SimCluster(nodes=1) as cluster:
                shutil.rmtree(cluster.folder)  # the process will not get to it
                yield cluster

        @pytest.mark.timeout(2, method="thread", func_only=True)
        def test_waits(cluster):
            cluster.cut("clients", "a")
            threading.Event().wait()
    """
    said = run_pytest(tmp_path, tests)
    assert re.search(r"test_waits is about to time out.*cut clients -> a.*1 thread: test_waits \(", said, re.S), said


@pytest.mark.long
def test_ctrl_c_says_where_the_test_was(tmp_path):
    tests = """
        import asyncio, signal
        from tallystick.testing import SimCluster

        async def wait_for_ever():
            asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGINT)
            await asyncio.Event().wait()

        def test_waits():
            signal.signal(signal.SIGINT, signal.default_int_handler)
            with SimCluster(nodes=1) as cluster:
                cluster.cut("clients", "a")
                cluster.run(lambda _: wait_for_ever())
    """
    said = run_pytest(tmp_path, tests)
    assert re.search(r"Interrupted at test_waits \(.*cut clients -> a.*task: wait_for_ever \(", said, re.S), said
    assert said.count("Faults:") == 1


@pytest.mark.tallystick(nodes=1)
def test_threads_of_a_blocking_client_are_processes_of_a_history(tallystick_cluster):
    history = History()
    with tallystick_cluster.connect(name="booker", history=history) as client:
        agent = client.agent("trip")

        def book():
            agent.append(ops.increment("/n"))
            agent.read()

        book()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(book).result()
        agent.step("pay", book)
        assert len(list(agent.log())) == 5
    assert [op.process for op in history if op.kind == "append"] == ["booker", "booker#2", "booker"]
    assert check_linearizability(history, agent_log()) and check_revisions(history, agent_log())
    assert check_sessions(history)
    assert re.search(
        r"booker +step +trip \(pay\) +ok\n.*append +trip +ok, seq 4", tallystick_cluster.timeline.report(), re.S
    )
