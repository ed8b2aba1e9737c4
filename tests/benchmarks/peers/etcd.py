"""Three etcd nodes on this machine, and a client of them: grpcio's asyncio stubs of etcd's own API, nothing between.

`etcd` is Debian's package `etcd-server`. Its settings are the defaults: each write is synced on a majority.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import grpc

from tallystick.testing.ports import FreeAddresses
from tallystick.testing.wait import eventually
from tests.benchmarks.processes import cpu_s

NODES: Final = 3

_START_S: Final = 60.0
_STATUS_S: Final = 1.0
_STOP_S: Final = 10.0
_MESSAGES, _SERVICES = grpc.protos_and_services("tests/benchmarks/peers/etcd.proto")  # type: ignore[no-untyped-call]


class EtcdMissingError(Exception):
    """There is no `etcd` on this machine."""


class Etcd:
    """A client of the leader, with a key for each caller."""

    name = "etcd"

    def __init__(self, channel: grpc.aio.Channel, value: str, processes: Sequence[Process], version: str) -> None:
        self.version = version
        self._calls = _SERVICES.KVStub(channel)
        self._value = value.encode()
        self._processes = processes
        self._created = 0

    async def write(self, caller: int) -> None:
        """Sets the caller's key."""
        await self._calls.Put(_MESSAGES.PutRequest(key=b"caller-%d" % caller, value=self._value))

    async def create(self, _caller: int) -> None:
        """Sets a key that is new."""
        self._created += 1
        await self._calls.Put(_MESSAGES.PutRequest(key=b"new-%d" % self._created, value=self._value))

    async def read(self, caller: int) -> None:
        """Reads the caller's key, linearizable."""
        await self._read(caller, is_serializable=False)

    async def read_session(self, caller: int) -> None:
        """Reads the caller's key as the node has it."""
        await self._read(caller, is_serializable=True)

    async def _read(self, caller: int, *, is_serializable: bool) -> None:
        request = _MESSAGES.RangeRequest(key=b"caller-%d" % caller, serializable=is_serializable)
        response = await self._calls.Range(request)
        assert response.kvs[0].value == self._value

    def servers_cpu_s(self) -> float:
        """CPU time that the nodes have used."""
        return sum(cpu_s(process.pid) for process in self._processes)


@contextlib.asynccontextmanager
async def started(folder: Path, value: str) -> AsyncIterator[Etcd]:
    """Three nodes with their data in this folder, and a client of their leader. They end with the body.

    Raises:
        EtcdMissingError: etcd is not installed.
        AssertionError: the nodes elected no leader; the end of a log is a note.
    """
    program, guard = shutil.which("etcd"), shutil.which("setpriv")
    if program is None or guard is None:
        raise EtcdMissingError("etcd is not installed: apt-get install etcd-server")
    addresses = FreeAddresses()
    clients = {f"etcd-{number}": next(addresses) for number in range(NODES)}
    peers = {name: next(addresses) for name in clients}
    processes: list[Process] = []
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(addresses.close)
        stack.push_async_callback(_stop, processes)
        for name in clients:
            log = stack.enter_context((folder / f"{name}.log").open("wb"))
            # The kernel ends the node if this process is killed.
            command = (guard, "--pdeathsig", "KILL", program, *_flags(name, clients, peers, folder))
            processes.append(await asyncio.create_subprocess_exec(*command, stdout=log, stderr=log, env=_environment()))
        channels = [await stack.enter_async_context(grpc.aio.insecure_channel(each)) for each in clients.values()]
        try:
            leader, version = await eventually(
                lambda: _find_leader(channels), within_s=_START_S, what="the etcd nodes have a leader"
            )
        except AssertionError as error:
            error.add_note((folder / "etcd-0.log").read_text(errors="replace")[-2_000:])
            raise
        yield Etcd(leader, value, processes, version)


def _flags(name: str, clients: Mapping[str, str], peers: Mapping[str, str], folder: Path) -> list[str]:
    return [
        f"--name={name}",
        f"--data-dir={folder / name}",
        f"--listen-client-urls=http://{clients[name]}",
        f"--advertise-client-urls=http://{clients[name]}",
        f"--listen-peer-urls=http://{peers[name]}",
        f"--initial-advertise-peer-urls=http://{peers[name]}",
        "--initial-cluster=" + ",".join(f"{peer}=http://{address}" for peer, address in peers.items()),
        "--logger=zap",
        "--log-level=warn",
    ]


def _environment() -> dict[str, str]:
    """Ours without etcd's own settings."""
    return {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}


async def _find_leader(channels: Sequence[grpc.aio.Channel]) -> tuple[grpc.aio.Channel, str] | None:
    """The channel to the node that leads, and its version."""
    for channel in channels:
        try:
            status: Any = await _SERVICES.MaintenanceStub(channel).Status(_MESSAGES.StatusRequest(), timeout=_STATUS_S)
        except grpc.aio.AioRpcError:
            return None
        if status.leader and status.leader == status.header.member_id:
            return channel, status.version
    return None


async def _stop(processes: Sequence[Process]) -> None:
    for process in processes:
        if process.returncode is None:
            process.terminate()
    for process in processes:
        try:
            await asyncio.wait_for(process.wait(), _STOP_S)
        except TimeoutError:
            process.kill()
            await process.wait()
