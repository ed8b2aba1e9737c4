"""Runs nodes as child processes of `tallystick dev`.

- If this process ends for any reason, `tallystick._common.forking` ends its children.
- Each child has its own session, so that a Ctrl-C reaches only this process, which stops the children in order.
- Children do not inherit `TALLYSTICK_*` environment variables, only options.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from io import BufferedWriter
from pathlib import Path
from typing import Final

from msgspec import Struct

from tallystick._common.forking import ForkedProcess, start_forked
from tallystick._common.private_files import make_private_folder, open_private
from tallystick_node.config.settings import ENVIRONMENT_PREFIX

_LOG_BYTES_MAX: Final = 64 << 20
_LINE_BYTES_MAX: Final = 64 << 10
_STOP_S: Final = 10.0

LineSink = Callable[[str, str], None]
"""Function that gets a node id and a line of the node's log."""


class LocalNode(Struct, frozen=True):
    """Addresses and data folder of a node on this machine."""

    node_id: str
    folder: Path
    client_endpoint: str
    peer_endpoint: str
    http_endpoint: str

    @property
    def log_file(self) -> Path:
        """Log file, unless the log is printed. It is not in the data folder, where only the node creates files."""
        return self.folder.with_suffix(".log")


class ChildNode(Struct, frozen=True):
    """A running node. The task `exited` ends with the process, and returns its exit code."""

    node: LocalNode
    pid: int
    exited: asyncio.Task[int]

    def signal(self, number: signal.Signals) -> None:
        """Send a signal, if the process is running."""
        if not self.exited.done():
            try:
                os.kill(self.pid, number)
            except ProcessLookupError:
                return


def serve_command(node: LocalNode, nodes: Sequence[LocalNode], *, cluster_id: str, log_format: str) -> list[str]:
    """Return the arguments of `tallystick` that run a node."""
    members = [f"--member={other.node_id}={other.peer_endpoint},{other.client_endpoint}" for other in nodes]
    return [
        "serve", f"--cluster-id={cluster_id}", f"--node-id={node.node_id}",
        f"--data-folder={node.folder}", f"--client-address={node.client_endpoint}",
        f"--peer-address={node.peer_endpoint}", f"--http-address={node.http_endpoint}",
        f"--log-format={log_format}", *members,
    ]  # fmt: skip


def environment() -> Mapping[str, str]:
    """Return the environment variables that children inherit."""
    return {name: value for name, value in os.environ.items() if not name.startswith(ENVIRONMENT_PREFIX)}


async def start(node: LocalNode, command: Sequence[str], sink: LineSink | None) -> ChildNode:
    """Start a node. Its log goes to `sink`, or is appended to its log file if there is none."""
    make_private_folder(node.folder)
    lines = None
    with ExitStack() as stack:
        if sink is None:
            output = stack.enter_context(_open_log(node.log_file)).fileno()
        else:
            lines, output = await _open_pipe()
            stack.callback(os.close, output)
        # in a thread, because the first start waits until the program is loaded
        process = await asyncio.to_thread(start_forked, command, environment(), output)
    return ChildNode(node, process.pid, asyncio.create_task(_until_exit(node, process, lines, sink)))


async def _open_pipe() -> tuple[asyncio.StreamReader, int]:
    ours, theirs = os.pipe()
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(lines), os.fdopen(ours, "rb")
    )
    return lines, theirs


async def stop(children: Sequence[ChildNode]) -> None:
    """Stop all nodes (SIGTERM), kill those that still run after ten seconds, and wait until all have exited."""
    for child in children:
        child.signal(signal.SIGTERM)
    running = [child.exited for child in children if not child.exited.done()]
    if not running:
        return
    await asyncio.wait(running, timeout=_STOP_S)
    for child in children:
        child.signal(signal.SIGKILL)
    await asyncio.wait(running)


async def _until_exit(
    node: LocalNode, process: ForkedProcess, lines: asyncio.StreamReader | None, sink: LineSink | None
) -> int:
    if lines is not None and sink is not None:
        await _read_lines(node.node_id, lines, sink)
    loop, news = asyncio.get_running_loop(), asyncio.Event()
    events = process.fileno()
    loop.add_reader(events, news.set)
    try:
        while (code := process.poll()) is None:
            news.clear()
            await news.wait()
        return code
    finally:
        loop.remove_reader(events)


async def _read_lines(node_id: str, stream: asyncio.StreamReader, sink: LineSink) -> None:
    """Pass each line to `sink`. Lines that are too long are split."""
    rest = b""
    while chunk := await stream.read(_LINE_BYTES_MAX):
        *lines, rest = (rest + chunk).split(b"\n")
        if len(rest) > _LINE_BYTES_MAX:
            lines, rest = [*lines, rest], b""
        for line in lines:
            sink(node_id, line.decode(errors="replace"))
    if rest:
        sink(node_id, rest.decode(errors="replace"))


def _open_log(path: Path) -> BufferedWriter:
    if path.exists() and path.stat().st_size > _LOG_BYTES_MAX:
        path.replace(path.with_suffix(".log.1"))
    return open_private(path, "ab")
