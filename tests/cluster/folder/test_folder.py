"""A store in a folder: `tallystick.connect("./agents")`, without a server that anybody starts."""

from __future__ import annotations

import itertools
import random
import shutil
import subprocess
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import grpc
import pytest

import tallystick
from tallystick import Conflict, Invalid, Reason, ops
from tallystick._connection.folder.files import ALIVE_NAME, FRAMES_NAME, grpc_address, socket_path
from tallystick._connection.folder.node_process import NodeStart
from tallystick.v1 import calls_pb2, calls_pb2_grpc
from tallystick_node.folder.sign_of_life import SignOfLife
from tests.cluster.harness.folder import PROGRAM_S, Store
from tests.wait import until_sync

COUNT = """
import sys, tallystick
from tallystick import ops

with tallystick.sync.connect(sys.argv[1]) as client:
    agent = client.agent("counter")
    agent.append(ops.increment("/runs"))
    print(agent.read().state["runs"])
"""


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    made = Store(tmp_path / "agents")
    yield made
    made.close()


def test_a_program_finds_what_it_wrote_before(store: Store) -> None:
    assert [store.run(COUNT) for _ in range(3)] == ["1", "2", "3"]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("name", ["agents", "long" * 40], ids=["short path", "long path"])
def test_calls_go_in_frames_also_where_a_killed_node_has_left_its_sockets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.delenv("TALLYSTICK_TRANSPORT", raising=False)
    store = Store(tmp_path / name)
    with tallystick.sync.connect(store.folder, timeout_s=60) as client:
        assert append_in_frames(client) > 0
        store.kill_node()
        store.wait_ended()
    assert (store.folder / FRAMES_NAME).is_socket()
    with tallystick.sync.connect(store.folder, timeout_s=60) as client:
        assert append_in_frames(client) == client.agent("x").read().state["n"]
    assert not any(path.is_socket() for path in store.folder.iterdir())  # which `shutil.copytree` would refuse


def append_in_frames(client: tallystick.sync.SyncClient) -> int:
    """Appends until a call has gone in frames, and returns the last sequence number."""
    (endpoint,) = client._inner._calls.endpoints.all()
    seqs = []

    def went_in_frames() -> bool:
        seqs.append(client.agent("x").append(ops.increment("/n")).seq)
        frames = endpoint._multiplexed._stream._frames
        return frames is not None and frames.exchange.last_id > 0

    until_sync(went_in_frames)
    return seqs[-1]


CONNECT = """
import os, sys, tallystick
from tallystick import ops

client = tallystick.sync.connect(sys.argv[1], timeout_s=60)
print("connected", flush=True)
exec(sys.stdin.read())
"""
APPEND = "print(client.agent('x').append(ops.increment('/n')).seq, flush=True)"


def started_early(store: Store) -> subprocess.Popen[str]:
    """Returns a program that has made no call yet, once its node serves."""
    program = store.start(CONNECT)
    assert program.stdout is not None
    assert program.stdout.readline() == "connected\n"
    until_sync(lambda: "node_started" in store.log(), within_s=PROGRAM_S)
    return program


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("is_killed", [False, True], ids=["running", "killed"])
def test_connect_starts_the_node_for_the_first_call(store: Store, *, is_killed: bool) -> None:
    program = started_early(store)
    if is_killed:
        store.kill_node()
        store.wait_ended()
    assert program.communicate(f"{APPEND}\nclient.close()", timeout=PROGRAM_S) == ("1\n", "")
    assert store.log().count('"node_started"') == 1 + is_killed
    assert not (store.folder / ALIVE_NAME).exists()


def test_a_client_that_is_closed_without_a_call_leaves_no_node_and_no_child(store: Store) -> None:
    program = """
import os, sys, tallystick

client = tallystick.sync.connect(sys.argv[1])
try:
    os.waitpid(-1, os.WNOHANG)
except ChildProcessError:
    client.close()
    print("closed")
"""
    assert store.run(program) == "closed"
    store.wait_ended()
    assert "node_stopped" in store.log()


def test_a_fork_before_the_first_call_uses_the_client(store: Store) -> None:
    program = """
import asyncio, os, sys, tallystick
from tallystick import ops

async def work():
    async with client:
        print((await client.agent("x").append(ops.increment("/n"))).seq, flush=True)

client = tallystick.connect(sys.argv[1], timeout_s=60)
if os.fork():
    os.wait()
asyncio.run(work())
"""
    assert store.run(program).split() == ["1", "2"]


@pytest.mark.long
def test_the_first_call_says_why_the_node_that_connect_started_has_failed(store: Store) -> None:
    assert store.run(COUNT) == "1"
    (journal,) = (store.folder / "data" / "journal").iterdir()
    content = journal.read_bytes()
    journal.write_bytes(bytes([content[0] ^ 1]) + content[1:])
    out, errors = store.start(CONNECT).communicate(APPEND, timeout=PROGRAM_S)
    assert out == "connected\n"
    assert "is damaged at byte" in errors


def test_only_a_client_that_asks_for_the_socket_is_offered_it(store: Store) -> None:
    with tallystick.sync.connect(store.folder, timeout_s=60) as client:
        client.agent("x").append(ops.increment("/n"))
        with grpc.insecure_channel(grpc_address(socket_path(store.folder))) as channel:
            calls = calls_pb2_grpc.CallServiceStub(channel).Calls
            assert list(calls(iter([calls_pb2.CallsRequest(wants_frames=True)]), timeout=PROGRAM_S)) == []
            (offer,) = calls(iter([calls_pb2.CallsRequest(wants_socket=True)]), timeout=PROGRAM_S)
    assert offer.frames.address == "unix:frames"


HOLD_LEASE = """
import sys, tallystick
from tallystick import ops

with tallystick.sync.connect(sys.argv[1]) as client:
    agent = client.agent("payer")
    with agent.lease():
        agent.append(ops.increment("/runs"))
        print("held", flush=True)
        sys.stdin.read()
"""


def test_the_lease_of_a_killed_program_is_free_at_once(store: Store) -> None:
    hold_for_an_hour = HOLD_LEASE.replace("lease()", "lease(ttl_s=3600, wait_s=60)")
    first = store.start(hold_for_an_hour)
    assert first.stdout is not None
    assert first.stdout.readline() == "held\n"
    with tallystick.sync.connect(store.folder) as client:
        agent = client.agent("payer")
        with pytest.raises(Conflict), agent.lease(wait_s=0.3):
            pass
        second = store.start(hold_for_an_hour)  # waits for the first, and sees that it dies
        assert second.stdout is not None
        while not agent.describe_lease().is_held:
            time.sleep(0.01)
        first.kill()
        assert second.stdout.readline() == "held\n"
        second.kill()
        second.wait()
        with agent.lease(wait_s=0) as lease:
            assert lease.epoch == 3
        with agent.lease(), pytest.raises(Conflict), client.agent("payer").lease(wait_s=0.3):
            pass  # a living holder in this program keeps its lease


def test_a_fork_of_a_program_with_a_client_says_to_use_spawn(store: Store) -> None:
    program = store.start(FORK)
    assert program.stdout is not None
    assert program.stdout.read() == "FORKED FORKED ok"
    store.wait_ended()


FORK = """
import multiprocessing, os, sys, tallystick
from tallystick import ops

def work(folder, client, answers):
    for use in (client, tallystick.sync.connect(folder)):
        try:
            use.agent("x").append(ops.increment("/n"))
        except tallystick.Refused as error:
            assert "spawn" in error.message
            answers.put(error.reason)

context = multiprocessing.get_context("fork")
answers = context.Queue()
with tallystick.sync.connect(sys.argv[1]) as client:
    client.agent("x").append(ops.increment("/n"))
    child = context.Process(target=work, args=(sys.argv[1], client, answers))
    child.start()
    print(answers.get(timeout=60), answers.get(timeout=60), end=" ")
    child.join()
    if os.fork() == 0:
        sys.exit(0)  # leaves the block, and so closes the client
    os.wait()
    try:
        os.wait()
    except ChildProcessError:  # the node is no child of this program
        client.agent("x").append(ops.increment("/n"))
        print("ok", end="", flush=True)
    if os.fork() == 0:
        os.close(1)
        os.close(2)
        sys.stdin.read()  # the fork lives on, without the lock of its parent
        os._exit(0)
    os.kill(os.getpid(), 9)
"""


@pytest.mark.long
def test_a_folder_that_was_moved_or_deleted_ends_its_node(store: Store, tmp_path: Path) -> None:
    moved = Store(tmp_path / "moved")
    with tallystick.sync.connect(store.folder, timeout_s=60) as client:
        client.agent("x").append(ops.increment("/n"))
        store.folder.rename(moved.folder)
        moved.wait_ended()
        assert "it was moved or deleted" in moved.log()
        with pytest.raises(Invalid):  # A write on a connection whose end is not known yet would be undecided.
            client.agent("x").read()
        with pytest.raises(Invalid, match="was moved or deleted while this program used it") as caught:
            client.agent("x").append(ops.increment("/n"))
        assert caught.value.reason is Reason.FOLDER_REFUSED
        with tallystick.sync.connect(moved.folder, timeout_s=60) as other:
            assert other.agent("x").read().state == {"n": 1}
            shutil.rmtree(moved.folder)
            with pytest.raises(Invalid, match="was moved or deleted"):
                read_until_it_fails(other)
    with tallystick.sync.connect(store.folder) as client:
        assert client.agent("x").append(ops.increment("/n")).seq == 1


def test_the_folder_can_be_deleted_once_its_last_client_is_closed(tmp_path: Path) -> None:
    for number in range(3):
        store = Store(tmp_path / "agents")
        with (
            tallystick.sync.connect(store.folder, timeout_s=60) as client,
            tallystick.sync.connect(store.folder, timeout_s=60) as other,
        ):
            client.agent("x").append(ops.increment("/n"))
            other.agent("x").append(ops.increment("/n"))
        assert not (store.folder / ALIVE_NAME).exists(), number
        shutil.rmtree(store.folder)


def read_until_it_fails(client: tallystick.sync.SyncClient) -> None:
    end_s = time.monotonic() + PROGRAM_S
    while time.monotonic() < end_s:
        list(client.agents())
        time.sleep(0.02)


@pytest.mark.long
def test_the_reason_why_a_node_cannot_start_is_raised(store: Store) -> None:
    assert store.run(COUNT) == "1"
    store.wait_ended()
    (journal,) = (store.folder / "data" / "journal").iterdir()
    content = journal.read_bytes()
    journal.write_bytes(bytes([content[0] ^ 1]) + content[1:])
    with tallystick.sync.connect(store.folder) as client, pytest.raises(tallystick.Corrupt, match="is damaged at byte"):
        client.agent("counter").read()
    assert "is damaged at byte" in store.log()
    journal.write_bytes(content)
    assert store.run(COUNT) == "2"


@pytest.mark.long
def test_a_folder_in_use_on_another_machine_is_refused(store: Store) -> None:
    assert store.run(COUNT) == "1"
    store.wait_ended()
    elsewhere, ended = SignOfLife(store.folder, "another-machine"), threading.Event()
    elsewhere.claim()

    def renew() -> None:
        while not ended.wait(0.1):
            elsewhere.renew()

    thread = threading.Thread(target=renew)
    thread.start()
    try:
        with tallystick.sync.connect(store.folder, timeout_s=60) as client:
            with pytest.raises(tallystick.Unavailable, match="in use on another machine") as caught:
                client.agent("counter").read()
            assert caught.value.reason is Reason.NODE_NOT_STARTED
            ended.set()
            thread.join()
            assert client.agent("counter").read().state == {"runs": 1}  # it is silent for 3 s
            (store.folder / ALIVE_NAME).unlink()
            elsewhere.claim()  # as a node that slept, and had not seen the new one
            store.wait_ended()
            assert "a node on another machine uses it" in store.log()
    finally:
        ended.set()
        thread.join()


def test_the_node_has_no_port_and_a_worker_only_with_contexts(store: Store) -> None:
    with tallystick.sync.connect(store.folder) as client:
        client.agent("x").append(ops.increment("/n"))
        assert children(store.node_pid()) == []
        assert not any(listening(pid) for pid in (store.node_pid(),))
        with pytest.raises(Invalid, match="has one node"):
            client.members.add("b", client_endpoint="127.0.0.1:1", peer_endpoint="127.0.0.1:2")
        with client.context("plan") as plan:
            plan.counter("runs").add(1)
            plan.flush()
        assert len(children(store.node_pid())) == 1
        assert {path.stat().st_mode & 0o077 for path in store.folder.rglob("*")} == {0}


def children(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()


def listening(pid: int) -> bool:
    """Whether a process listens on a TCP port."""
    sockets = {str(path.readlink()) for path in Path(f"/proc/{pid}/fd").iterdir() if path.is_symlink()}
    lines = [
        line.split() for name in ("tcp", "tcp6") for line in Path(f"/proc/{pid}/net/{name}").read_text().splitlines()
    ]
    return any(f"socket:[{line[9]}]" in sockets and line[3] == "0A" for line in lines[1:])


def test_a_second_node_leaves_the_first_alone(store: Store) -> None:
    with tallystick.sync.connect(store.folder) as client:
        client.agent("x").append(ops.increment("/n"))
        first = store.node_pid()
        second = NodeStart(store.folder)
        while (failure := second.failure()) is None:
            time.sleep(0.01)
        second.close()
        assert failure.reason is Reason.UNREACHABLE  # it ended without a complaint
        client.agent("x").append(ops.increment("/n"))
        assert store.node_pid() == first


@pytest.mark.long
def test_the_output_of_a_program_ends_with_it_though_its_node_runs_on(store: Store) -> None:
    program = store.start("import sys\n" + COUNT + "sys.stdin.read()")
    while not (store.folder / ALIVE_NAME).exists():
        time.sleep(0.01)
    with tallystick.sync.connect(store.folder) as client:
        client.agent("x").append(ops.increment("/n"))
        out, _ = program.communicate(timeout=PROGRAM_S)
        assert out == "1\n"
        client.agent("x").append(ops.increment("/n"))


WORK = """
import os, sys, tallystick
from tallystick import ops

folder, name, acknowledged, stop = sys.argv[1:]
# The deadline outlasts a minute of kills, in which one program may miss each of the short-lived nodes.
with tallystick.sync.connect(folder, timeout_s=120) as client, open(acknowledged, "a", buffering=1) as log:
    agent = client.agent(name)
    agent.append(ops.set("/name", name), idempotency_key=f"{name}-0")
    number = len(agent.read().state.get("done", []))
    while not os.path.exists(stop):
        number += 1
        agent.append(ops.append("/done", number), idempotency_key=f"{name}-{number}")
        log.write(f"{number}\\n")
"""


class Workers:
    """Programs that write 1, 2, 3, ... each. A program that was killed is started again, and continues."""

    def __init__(self, store: Store, folder: Path, count: int) -> None:
        self._store = store
        self._folder = folder
        self._names = [f"program-{number}" for number in range(count)]
        self._running = {name: self._start(name) for name in self._names}

    def _start(self, name: str) -> subprocess.Popen[str]:
        return self._store.start(WORK, name, str(self._folder / name), str(self._folder / "stop"))

    def acknowledged(self, name: str) -> list[int]:
        path = self._folder / name
        return [int(line) for line in path.read_text().split()] if path.exists() else []

    def wait_for_writes(self) -> None:
        """Waits until one of them has written more."""
        before, end_s = [len(self.acknowledged(name)) for name in self._names], time.monotonic() + PROGRAM_S
        while before == [len(self.acknowledged(name)) for name in self._names]:
            assert time.monotonic() < end_s, self._store.log()
            time.sleep(0.01)

    def kill_one(self, name: str) -> None:
        self._running[name].kill()
        self._running[name].communicate()
        self._running[name] = self._start(name)

    def hammer(self, rounds: Iterable[object]) -> None:
        """Kills the node or a program in each round, while the others write, or while a node is starting."""
        rng = random.Random()
        for _ in rounds:
            if rng.random() < 0.7:
                self.wait_for_writes()
            time.sleep(rng.uniform(0, 0.2))
            if rng.random() < 0.6:
                self._store.kill_node()
            else:
                self.kill_one(rng.choice(self._names))

    def check(self) -> None:
        """Ends the programs; what they wrote has to be there once, in order."""
        self.wait_for_writes()
        (self._folder / "stop").touch()
        for name, program in self._running.items():
            _, errors = program.communicate(timeout=PROGRAM_S)
            assert program.returncode == 0, f"{name}: {errors}\n{self._store.log()}"
        with tallystick.sync.connect(self._store.folder, timeout_s=60) as client:
            for name in self._names:
                done = client.agent(name).read().state.get("done", [])
                assert done == list(range(1, len(done) + 1))
                assert max(self.acknowledged(name), default=0) <= len(done)


@pytest.mark.long
def test_programs_that_open_a_new_folder_at_once_lose_nothing_while_they_and_the_node_are_killed(
    store: Store, tmp_path: Path
) -> None:
    workers = Workers(store, tmp_path, 6)
    workers.wait_for_writes()
    store.kill_node()
    workers.hammer(range(5))
    workers.check()


@pytest.mark.long
def test_twenty_programs_lose_nothing_in_a_minute_of_kills(store: Store, tmp_path: Path) -> None:
    workers, end_s = Workers(store, tmp_path, 20), time.monotonic() + 60
    workers.hammer(itertools.takewhile(lambda _: time.monotonic() < end_s, itertools.count()))
    workers.check()
