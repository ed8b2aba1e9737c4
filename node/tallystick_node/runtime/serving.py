"""Run a node as a process until a signal. A node that was replaced, or compacted its files, is started again."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import signal
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from tallystick.v1.maintenance_pb2 import CompactFilesResponse
from tallystick_node.config.parsers import split_address
from tallystick_node.config.values import NodeConfig
from tallystick_node.host.interface import Host
from tallystick_node.host.system import raise_open_files_limit
from tallystick_node.joining.empty_node import StoppedWaitingError
from tallystick_node.runtime.data_folder import PLAIN, prepare_encryption, root_cause
from tallystick_node.runtime.file_compaction import compact_between_runs
from tallystick_node.runtime.member_data import Replaced
from tallystick_node.runtime.node import Node, open_node
from tallystick_node.runtime.real_host import RealHost
from tallystick_node.storage.encryption.databases import encrypted_databases

if TYPE_CHECKING:
    from tallystick_node.storage.encryption.node_keys import MasterKeys, NodeKeys

log = logging.getLogger(__name__)

_GC_THRESHOLDS: Final = (50_000, 20, 100)
"""A node creates many objects but few reference cycles, so Python's default thresholds would waste time."""

_PORT_WAIT_S: Final = 2.0
"""Time for which a port may still be in use at startup."""
_PORT_RETRY_S: Final = 0.1


async def serve(
    config: NodeConfig,
    on_open: Callable[[Node], None] = lambda _: None,
    *,
    host: Host | None = None,
    master_keys: Callable[[], MasterKeys] | None = None,
) -> None:
    """Run a node until SIGTERM or SIGINT. On SIGHUP it reads its TLS files again.

    Args:
        on_open: called with the node before it serves.
        host: replaces `RealHost`.
        master_keys: returns the keys that encrypt the data folder. It is called once, on a thread.

    Raises:
        StorageError: the data folder belongs to another node, is in use, is damaged, or needs another key.
        PortInUseError: another process listens on one of the addresses.
    """
    raise_open_files_limit()
    signals, runs_again, is_first, ended = _Signals(), True, True, threading.Event()
    signals.listen_for_reload()
    frames = (config.client_frames_address, config.peer_frames_address)
    others = (config.http_address, config.health_address, config.token_address)
    for address in (config.client_address, config.peer_address, *others, *frames):
        if address is not None and not address.endswith(":0") and not address.startswith("unix:"):  # port 0: any
            await _wait_for_port(address)
    compacted: dict[str, CompactFilesResponse] = {}
    if config.auto_join or master_keys is not None:
        signals.listen()
    try:
        async with _health_checks(config, signals):
            machine = host or RealHost([config.encryption_key, config.encryption_old_key])
            keys = None if master_keys is None else await _open_keys(config, machine, master_keys, signals.came)
            if keys is not None:
                keys.keep_access(ended)
            while runs_again and not signals.came.is_set():
                encryption = PLAIN
                if keys is not None:  # on a thread, so that health checks are answered
                    encryption = await asyncio.to_thread(prepare_encryption, config, machine, keys)
                async with open_node(config, machine, stopping=signals.came, encryption=encryption) as node:
                    signals.stop_node(node)
                    if config.peer_address is not None:  # clients of a store in a folder would start a second node
                        node.maintenance.allow_compaction(node.stop, compacted)
                    on_open(node)
                    _freeze_existing_objects(is_first=is_first)
                    is_first = False
                    runs_again = await _run(node)
                    signals.node = None
                if node.maintenance.compaction_id and not signals.came.is_set():
                    with encrypted_databases(config.data_folder, encryption.data_keys):
                        result = await compact_between_runs(config.data_folder, signals.came.is_set)
                    node.maintenance.keep_result(result)
                    runs_again = True
    except StoppedWaitingError:
        return
    finally:
        ended.set()
        signals.ignore()


async def _open_keys(
    config: NodeConfig, host: Host, master_keys: Callable[[], MasterKeys], stopping: asyncio.Event
) -> NodeKeys:
    """Open the keyring on a thread that the exit doesn't wait for: a key service may not answer for a minute.

    Raises:
        StoppedWaitingError: `stopping` was set first.
    """
    from tallystick_node.storage.encryption.node_keys import NodeKeys  # Only encrypted nodes load the key services.

    result: Future[NodeKeys] = Future()
    result.set_running_or_notify_cancel()
    now = datetime.fromtimestamp(host.unix_ms() / 1000, UTC)

    def open_keys() -> None:
        try:
            result.set_result(NodeKeys(config.data_folder, master_keys(), now))
        except BaseException as error:  # noqa: BLE001 - raised again below
            result.set_exception(error)

    threading.Thread(target=open_keys, name="keys", daemon=True).start()
    opened, stopped = asyncio.wrap_future(result), asyncio.ensure_future(stopping.wait())
    await asyncio.wait((opened, stopped), return_when=asyncio.FIRST_COMPLETED)
    stopped.cancel()
    if opened.cancel():
        raise StoppedWaitingError
    return opened.result()


@contextlib.asynccontextmanager
async def _health_checks(config: NodeConfig, signals: _Signals) -> AsyncIterator[None]:
    """Serve `/livez` and `/readyz` if that is configured."""
    if config.health_address is None:
        yield
        return
    from tallystick_node.monitoring.health import HealthServer  # imported here, since only this port needs it

    server = HealthServer(lambda: signals.node is not None and signals.node.is_ready)
    await server.start(config.health_address)
    try:
        yield
    finally:
        await server.stop()


async def _run(node: Node) -> bool:
    """Run a node until it stops. Return whether it was replaced and has to be started again."""
    try:
        await node.run()
    except BaseExceptionGroup as group:  # the first task that failed cancelled the others: report its error
        first = root_cause(group)
        if isinstance(first, Replaced):
            log.warning("this node was replaced and starts again", extra={"event": "node_replaced", "why": str(first)})
            return True
        log.critical(
            "node stops because of an error", extra={"event": "node_failed", "why": f"{type(first).__name__}: {first}"}
        )
        raise first from group
    return False


def _freeze_existing_objects(*, is_first: bool) -> None:
    """Exclude existing objects (modules, settings, database tables) from garbage collection."""
    if not is_first:
        gc.unfreeze()  # objects of a node that was replaced
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)


class _Signals:
    """Stops the running node on SIGTERM or SIGINT, and reloads its TLS files on SIGHUP.

    `loop.add_signal_handler` would not do: closing the loop restores the default handlers, and a second SIGTERM before
    the exit would then kill a process that had stopped cleanly.
    """

    def __init__(self) -> None:
        self.came = asyncio.Event()
        self.node: Node | None = None

    def listen(self) -> None:
        """Set `came` on a signal."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda _number, _frame: loop.call_soon_threadsafe(self._take))

    def listen_for_reload(self) -> None:
        """Pass SIGHUP to the running node. One that is still starting will read the files anyway."""
        loop = asyncio.get_running_loop()

        def on_signal(_number: int, _frame: object) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed, and the process about to exit
                loop.call_soon_threadsafe(self._reload)

        signal.signal(signal.SIGHUP, on_signal)

    def stop_node(self, node: Node) -> None:
        """Stop this node on a signal, or at once if a signal came before."""
        self.node = node
        self.listen()
        if self.came.is_set():
            node.stop()

    def ignore(self) -> None:
        """Ignore further signals until the process exits."""
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)

    def _reload(self) -> None:
        if self.node is not None:
            self.node.reload_tls()

    def _take(self) -> None:
        self.came.set()
        if self.node is not None:
            self.node.stop()


class _PortInUseError(OSError):
    """Another process listens on the address."""


async def _wait_for_port(address: str) -> None:
    """Return once the address can be bound. A previous process of this node may hold it for a moment.

    This comes before gRPC binds it, whose error does not name the cause.

    Raises:
        PortInUseError: the address could not be bound in time.
    """
    deadline_s = time.monotonic() + _PORT_WAIT_S
    while (error := _bind_error(address)) is not None:
        if time.monotonic() >= deadline_s:
            sentence = (
                f"cannot listen on {address}: {error.strerror}; stop the program that uses it, or choose "
                "another address"
            )
            raise _PortInUseError(error.errno, sentence) from error
        await asyncio.sleep(_PORT_RETRY_S)


def _bind_error(address: str) -> OSError | None:
    host, port = split_address(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            return error
    return None
