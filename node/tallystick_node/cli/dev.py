"""`tallystick dev`: runs a cluster on this machine until Ctrl-C, and keeps its data."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import secrets
import signal
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import click
from rich.text import Text

import tallystick
from tallystick._common.printable import printable
from tallystick._common.private_files import make_ignored_folder
from tallystick_node.cli import child_nodes
from tallystick_node.cli.child_nodes import ChildNode, LocalNode
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import cell, console, table
from tallystick_node.storage.errors import StorageError
from tallystick_node.storage.identity import stored_cluster_id

_NAMES: Final = "abcdefghi"
_STYLES: Final = ("cyan", "magenta", "green", "yellow", "blue", "bright_red", "bright_cyan", "bright_magenta", "white")
_LEADER_S: Final = 60.0
_POLL_S: Final = 0.05


@click.command()
@click.option(
    "--nodes", "count", type=click.IntRange(1, len(_NAMES)), default=3, show_default=True, help="Number of nodes."
)
@click.option(
    "--data",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path(".tallystick"),
    show_default=True,
    help="Data folder of the nodes. Start with the same folder to continue with its data.",
)
@click.option(
    "--port",
    type=click.IntRange(1, 65535 - 10 * len(_NAMES)),
    default=7420,
    show_default=True,
    help="Client port of the first node. Each further node adds 10. A node also uses the next two ports, "
    "for its peers and for HTTP.",
)
@click.option(
    "--restore",
    "backup",
    type=click.Path(exists=True, path_type=Path),
    metavar="BACKUP",
    help="Start with the data of a backup or of a store in a folder. The data folder must be new.",
)
@click.option("-v", "--verbose", is_flag=True, help="Print the nodes' logs instead of writing them to files.")
def dev(count: int, data: Path, port: int, backup: Path | None, verbose: bool) -> None:
    """Run a cluster on this machine until Ctrl-C.

    With the default ports, other commands find this cluster without --endpoints. The data stays in the --data folder,
    so the next start continues where this one stopped. A node that dies is not restarted, which lets you try a
    failover.

    \b
    Examples:
      tallystick dev
      tallystick dev --nodes 1 --port 8420 --data ./scratch
    """
    nodes = plan(count, data, port)
    _check_folders(data, nodes, is_new=backup is not None)
    cluster_id = _cluster_id(nodes)
    with _ports_held(nodes):
        make_ignored_folder(data)
        if backup is not None:
            from tallystick_node.cli.store_folder import restore_nodes

            restore_nodes(backup, nodes, cluster_id)
        code = asyncio.run(_Dev(nodes, cluster_id, verbose=verbose).run())
    raise click.exceptions.Exit(code)


def plan(count: int, data: Path, port: int) -> tuple[LocalNode, ...]:
    """Return the nodes a, b, c, ..., with folders in `data` and ports from `port` on."""
    return tuple(
        LocalNode(name, data / name, *(f"127.0.0.1:{port + 10 * i + offset}" for offset in range(3)))
        for i, name in enumerate(_NAMES[:count])
    )


def _check_folders(data: Path, nodes: Sequence[LocalNode], *, is_new: bool) -> None:
    """Refuse to start if the folder has data of other nodes, since nodes must agree on the members."""
    there = sorted(name for name in _NAMES if (data / name).is_dir())
    if there and is_new:
        raise CliError(
            f"{data} has the data of a cluster already",
            ExitCode.REFUSED,
            "Name a new folder with --data, or omit --restore.",
        )
    if there and there != [node.node_id for node in nodes]:
        raise CliError(
            f"{data} contains the nodes {', '.join(there)}, not {len(nodes)}",
            ExitCode.REFUSED,
            f"Use --nodes {len(there)}, or another folder with --data.",
        )


def _cluster_id(nodes: Sequence[LocalNode]) -> str:
    """Return the cluster id of existing data, or a random one, so that nodes of two clusters never connect."""
    for node in nodes:
        with contextlib.suppress(StorageError):  # the node itself reports a damaged folder
            stored = stored_cluster_id(node.folder)
            if stored is not None:
                return stored
    return f"dev-{secrets.token_hex(8)}"


@contextlib.contextmanager
def _ports_held(nodes: Sequence[LocalNode]) -> Iterator[None]:
    """Check that the ports are free, and reserve them against another `tallystick dev`.

    The nodes bind the TCP ports themselves, a little later. Until they exit, this process holds the UDP ports with the
    same numbers, which are not used otherwise. So of two commands started at once, only one gets them.
    """
    endpoints = [
        endpoint for node in nodes for endpoint in (node.client_endpoint, node.peer_endpoint, node.http_endpoint)
    ]
    with contextlib.ExitStack() as held:
        for endpoint in endpoints:
            _bind(held.enter_context(socket.socket(type=socket.SOCK_DGRAM)), endpoint)
        for endpoint in endpoints:
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                _bind(probe, endpoint)
        yield


def _bind(to_bind: socket.socket, endpoint: str) -> None:
    host, _, port = endpoint.rpartition(":")
    try:
        to_bind.bind((host, int(port)))
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        raise CliError(
            f"port {port} is in use",
            ExitCode.UNAVAILABLE,
            "Stop the program that uses it (another `tallystick dev`?), or choose other ports with --port.",
        ) from error


class _Dev:
    """A run of the command."""

    def __init__(self, nodes: Sequence[LocalNode], cluster_id: str, *, verbose: bool) -> None:
        self._nodes = nodes
        self._cluster_id = cluster_id
        self._verbose = verbose
        self._console = console()
        self._children: list[ChildNode] = []
        self._reported: set[str] = set()
        self._stopped = asyncio.Event()
        self._styles = {node.node_id: style for node, style in zip(nodes, _STYLES, strict=False)}

    async def run(self) -> ExitCode:
        """Run until Ctrl-C, SIGTERM or the exit of the last node, then stop all nodes."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self._on_signal)
        try:
            await self._start()
            leader = await self._until_leader()
            if leader is not None:
                self._wait_accepted(leader)
            while self._running() and not self._stopped.is_set():
                await self._until_news()
        finally:
            if self._running():
                self._console.print(f"stopping {len(self._running())} nodes ...", style="dim")
            self._report_exits()
            await child_nodes.stop(self._children)
        return ExitCode.REFUSED if self._reported else ExitCode.DONE

    def _on_signal(self) -> None:
        if self._stopped.is_set():  # second signal: kill the nodes
            for child in self._children:
                child.signal(signal.SIGKILL)
        self._stopped.set()

    async def _start(self) -> None:
        sink = self._show_line if self._verbose else None
        for node in self._nodes:
            log_format = "text" if self._verbose else "json"
            command = child_nodes.serve_command(node, self._nodes, cluster_id=self._cluster_id, log_format=log_format)
            self._children.append(await child_nodes.start(node, command, sink))

    def _show_line(self, node_id: str, line: str) -> None:
        self._console.print(Text.assemble((f"{node_id} ", self._styles[node_id]), printable(line)), soft_wrap=True)

    def _running(self) -> list[ChildNode]:
        return [child for child in self._children if not child.exited.done()]

    async def _until_news(self, timeout_s: float | None = None) -> None:
        """Wait for a signal, the exit of a node, or the timeout."""
        stopped = asyncio.ensure_future(self._stopped.wait())
        running = [child.exited for child in self._running()]
        try:
            await asyncio.wait([stopped, *running], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopped.cancel()
        if not self._stopped.is_set():
            self._report_exits()

    def _report_exits(self) -> None:
        """Print which nodes have exited by themselves, once for each."""
        for child in self._children:
            node = child.node
            if not child.exited.done() or node.node_id in self._reported:
                continue
            self._reported.add(node.node_id)
            code = child.exited.result()
            how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
            self._console.print(Text(f"node {node.node_id} {how}", style="bold red"))
            if not self._verbose:
                self._console.print(Text(f"  see its log: tail {printable(str(node.log_file))}"))

    async def _until_leader(self) -> str | None:
        """Wait until all running nodes answer and there is a leader. Return its id, or None if stopped before.

        Raises:
            CliError: this took too long, or too few nodes are running.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _LEADER_S
        endpoints = ",".join(node.client_endpoint for node in self._nodes)
        async with tallystick.connect(endpoints, namespace="default", timeout_s=1.0) as client:
            with self._console.status("starting ...") as progress:
                while not self._stopped.is_set():
                    if len(self._running()) <= len(self._nodes) // 2:
                        raise CliError("too few nodes are running to elect a leader", ExitCode.UNAVAILABLE)
                    answers = await self._answers(client)
                    leaders = [status.node_id for status in answers if status.role is tallystick.Role.LEADER]
                    if leaders and len(answers) >= len(self._running()):
                        return leaders[0]
                    if loop.time() > deadline:
                        raise CliError(
                            f"no leader after {_LEADER_S:.0f} s", ExitCode.UNAVAILABLE, self._where_to_look()
                        )
                    progress.update(f"{len(answers)} of {len(self._nodes)} nodes answer, waiting for a leader ...")
                    await self._until_news(_POLL_S)
        return None

    async def _answers(self, client: tallystick.Client) -> list[tallystick.NodeStatus]:
        """Return the status of this cluster's nodes. A node of another cluster may answer at one of their addresses."""
        statuses = [found.status for found in await client.statuses()]
        return [status for status in statuses if status is not None and status.cluster_id == self._cluster_id]

    def _where_to_look(self) -> str:
        return "See " + ", ".join(str(node.log_file) for node in self._nodes) + "."

    def _wait_accepted(self, leader: str) -> None:
        rows = [
            [
                cell(child.node.node_id, self._styles[child.node.node_id]),
                cell("leader" if child.node.node_id == leader else "follower"),
                cell(child.node.client_endpoint),
                cell(child.node.peer_endpoint),
                cell(child.pid),
                cell(child.node.folder),
            ]
            for child in self._running()
        ]
        self._console.print(table(("node", "role", "clients", "peers", "pid", "folder"), rows))
        endpoints = ",".join(node.client_endpoint for node in self._nodes)
        self._console.print(
            f'\nPython:  tallystick.connect("{endpoints}", namespace="default")\nshell:   tallystick '
            f"status --endpoints {endpoints}\nReady. Ctrl-C stops all nodes; their data is kept.",
            soft_wrap=True,
            markup=False,
        )
