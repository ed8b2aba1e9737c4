"""`tallystick compact-files`: gives the space of removed data back to the file system."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import secrets
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import click

from tallystick import Client, Consistency
from tallystick._common.printable import printable
from tallystick._connection.folder.files import ALIVE_NAME, CLIENTS_NAME, DATA_NAME, folder_from, is_store
from tallystick._connection.folder.lock_file import LockFile
from tallystick.errors import Unavailable
from tallystick.v1.maintenance_pb2 import CompactFilesRequest, CompactFilesResponse
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import NOBODY, CliError, ExitCode
from tallystick_node.cli.key_options import key_options, with_store_keys
from tallystick_node.cli.output import size, write_json
from tallystick_node.cli.storage_access import storage_exit_code
from tallystick_node.cli.units import duration, read_duration
from tallystick_node.storage.encryption.folder import open_stopped_folder
from tallystick_node.storage.encryption.master_keys import MasterKey
from tallystick_node.storage.errors import DataFolderInUseError, StorageError

_POLL_S: Final = 0.1


@click.command("compact-files")
@click.argument("nodes", nargs=-1)
@click.option(
    "--data-folder", type=click.Path(exists=True, file_okay=False, path_type=Path), metavar="FOLDER",
    help="Data folder of a stopped node, in place of a running cluster.",
)  # fmt: skip
@click.option(
    "--wait", "wait_s", default="1h", show_default=True, callback=read_duration, metavar="DURATION",
    help="Maximum time to wait for each node.",
)  # fmt: skip
@key_options
@connection_options
def compact_files(
    connection: Connection, nodes: tuple[str, ...], data_folder: Path | None, wait_s: int, masters: list[MasterKey]
) -> None:
    """Give the disk space of removed data back, one node at a time.

    The command compacts the databases of NODES, or of all nodes if you name none, and takes the leader last. While a
    node is compacted, it serves no calls, and it needs free space for the data that remains. You need a key only for an
    encrypted folder.
    """
    folder = data_folder or folder_from(connection.endpoints)
    if folder is None:
        asyncio.run(_compact_cluster(connection, nodes, wait_s))
        return
    if nodes:
        raise click.UsageError("name nodes or a folder, not both")
    from tallystick_node.runtime.file_compaction import (
        compact_folder,  # imported here, since only folders need the storage
    )

    try:
        with _data_of(folder) as data, open_stopped_folder(data, with_store_keys(masters), lock=False):
            _show(connection, "folder", str(folder), *compact_folder(data))
    except StorageError as error:
        raise CliError(str(error), storage_exit_code(error)) from error


@contextlib.contextmanager
def _data_of(folder: Path) -> Iterator[Path]:
    """Yield the data folder of a node or store. Programs that open the store meanwhile wait."""
    if not is_store(folder):
        yield folder
        return
    with contextlib.closing(LockFile(folder / CLIENTS_NAME)) as lock:
        if not lock.try_lock(fcntl.LOCK_EX):
            raise DataFolderInUseError(f"programs use {folder}: end them first")
        if (folder / ALIVE_NAME).exists():  # locks do not reach other machines
            raise DataFolderInUseError(
                f"{folder} is open on another machine, or was not closed: `tallystick status -e {folder}` closes it"
            )
        yield folder / DATA_NAME


async def _compact_cluster(connection: Connection, nodes: Sequence[str], wait_s: int) -> None:
    for node_id, endpoint in await _endpoints_in_order(connection, nodes):
        try:
            async with connection.open_node(endpoint) as node, asyncio.timeout(wait_s):
                result = await _compact_node(node)
        except TimeoutError:
            message = f"node {node_id} is not back after {duration(wait_s)}"
            raise CliError(message, ExitCode.UNAVAILABLE, "Read its log. No further node was compacted.") from None
        if result.error:
            raise CliError(f"node {node_id}: {result.error}", ExitCode.REFUSED, "No further node was compacted.")
        _show(connection, "node_id", node_id, result.before_bytes, result.after_bytes)


async def _endpoints_in_order(connection: Connection, nodes: Sequence[str]) -> list[tuple[str, str]]:
    """Return ids and endpoints of the nodes. The leader is last, so that it changes only once."""
    async with connection.open() as client:
        answers = await client.statuses(timeout_s=connection.timeout_s)
    statuses = [answer.status for answer in answers if answer.status is not None]
    if not statuses:
        raise CliError("no node answers", ExitCode.UNAVAILABLE, NOBODY)
    newest = max(statuses, key=lambda status: (status.term, status.commit_index))
    members = {member.node_id: member for member in newest.members}
    if unknown := sorted(set(nodes) - members.keys()):
        raise CliError(f"the cluster has no member {unknown[0]}, only {', '.join(members)}", ExitCode.REFUSED)
    answering = {answer.status.node_id: answer.endpoint for answer in answers if answer.status is not None}
    if away := sorted(set(nodes or members) - answering.keys()):
        raise CliError(f"no answer from {', '.join(away)}", ExitCode.UNAVAILABLE, "Start all members first.")
    # A given endpoint may be a load balancer, so prefer each node's own where this machine reaches it.
    async with connection.open() as client:
        for node_id, member in members.items():
            if answering.get(node_id, member.client_endpoint) != member.client_endpoint:
                with contextlib.suppress(Unavailable):
                    own = await client.status(member.client_endpoint)
                    if (own.cluster_id, own.node_id) == (newest.cluster_id, node_id):
                        answering[node_id] = member.client_endpoint
    ordered = sorted(set(nodes or members), key=lambda node_id: (node_id == newest.leader_id, node_id))
    return [(node_id, answering[node_id]) for node_id in ordered]


async def _compact_node(node: Client) -> CompactFilesResponse:
    """Compact the files of a node, and return once it has caught up again."""
    compaction_id = secrets.token_hex(16)

    async def ask(*, start: bool) -> CompactFilesResponse:
        return await node._calls.read(  # noqa: SLF001 - the command line is one project with the client
            lambda endpoint: endpoint.maintenance.CompactFiles,
            CompactFilesRequest(id=compaction_id, start=start),
            consistency=Consistency.LOCAL,
            timeout_s=None,
        )

    result = await ask(start=True)
    while not (result.done and await _has_caught_up(node)):
        await asyncio.sleep(_POLL_S)
        with contextlib.suppress(Unavailable):
            result = result if result.done else await ask(start=False)
    return result


async def _has_caught_up(node: Client) -> bool:
    try:
        async with contextlib.aclosing(node.namespaces(consistency=Consistency.LINEARIZABLE)) as names:
            await anext(names, None)
        contexts = (await node.status()).contexts
    except Unavailable:
        return False
    return contexts is None or contexts.is_up


def _show(connection: Connection, key: str, name: str, before_bytes: int, after_bytes: int) -> None:
    if connection.as_json:
        write_json({key: name, "before_bytes": before_bytes, "after_bytes": after_bytes}, indent=False)
    else:
        click.echo(f"{printable(name)}: {size(before_bytes)} -> {size(after_bytes)}")
