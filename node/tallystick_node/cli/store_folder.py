"""Stores in folders, as the sources and targets of other commands."""

from __future__ import annotations

import fcntl
import secrets
import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click

from tallystick._common.printable import one_line, printable
from tallystick._connection.folder.files import DATA_NAME, NODE_NAME, data_folder_of, prepare_folder
from tallystick._connection.folder.lock_file import LockFile, has_clients
from tallystick_node.backups.access import KeptAccess, RestoredAccess
from tallystick_node.backups.keys import RestoreKeys, WouldDecryptError
from tallystick_node.backups.restore import Restored, RestoreId, restore
from tallystick_node.cli.child_nodes import LocalNode
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import pluralize
from tallystick_node.cli.storage_access import storage_exit_code
from tallystick_node.consensus.members import FIRST_GROUP, Member, Members
from tallystick_node.storage.errors import StorageError
from tallystick_node.storage.identity import FOLDER_NODE_ID

_END_S: Final = 30.0
"""Time that the node gets to end after its last program."""
_POLL_S: Final = 0.02
_GROUPS: Final = 2**32 - 1 - FIRST_GROUP


@contextmanager
def stopped_data(source: Path) -> Iterator[Path]:
    """Yield the data folder of a store whose node has ended, and keep it from starting. Yield other paths unchanged.

    Raises:
        CliError: programs use the store.
    """
    data = data_folder_of(source) if source.is_dir() else source
    if data == source or not (source / NODE_NAME).exists():
        yield data
        return
    lock, end_s = LockFile(source / NODE_NAME), time.monotonic() + _END_S
    try:
        while not lock.try_lock(fcntl.LOCK_EX):
            if time.monotonic() > end_s or has_clients(source):
                raise CliError(
                    f"programs use {source}",
                    ExitCode.UNAVAILABLE,
                    f"End them, or use a backup: tallystick backup -e {source} FILE",
                )
            time.sleep(_POLL_S)
        yield data
    finally:
        lock.close()


def new_restore_id() -> RestoreId:
    """Return the id with which the first node of a cluster is restored."""
    return RestoreId(FIRST_GROUP + 1 + secrets.randbelow(_GROUPS), time_unix_ms=max(time.time_ns() // 1_000_000, 1))


def restore_nodes(backup: Path, nodes: Sequence[LocalNode], cluster_id: str) -> None:
    """Make the data folders of a new cluster on this machine. It has no TLS, and so no access rules.

    Raises:
        CliError: the backup is damaged, or programs use it.
    """
    members = Members.of(Member(node.node_id, node.client_endpoint, node.peer_endpoint) for node in nodes)
    restore_id, restored = new_restore_id(), None
    with stopped_data(backup) as source:
        for node in nodes:
            try:
                restored = restore(
                    source,
                    node.folder,
                    restore_id,
                    cluster_id=cluster_id,
                    node_id=node.node_id,
                    members=members,
                    kept=KeptAccess.NOTHING,
                )
            except WouldDecryptError as error:
                advice = "`tallystick dev` has no keys. `tallystick keys open BACKUP OUTPUT` makes a plain backup."
                raise CliError(str(error), ExitCode.USAGE, advice) from error
            except StorageError as error:
                raise CliError(str(error), storage_exit_code(error)) from error
            restore_id = restored.id
    if restored is not None:
        show_restored(restored)


def restore_store(source: Path, folder: Path, keys: RestoreKeys | None = None) -> Restored:
    """Make a store in a new folder of a backup or a stopped node, without access rules. Raises as `restore`."""
    folder = folder.absolute()
    prepare_folder(folder)
    cluster_id = f"folder-{secrets.token_hex(8)}"
    members = Members.of([Member(FOLDER_NODE_ID)])
    return restore(
        source,
        folder / DATA_NAME,
        new_restore_id(),
        cluster_id=cluster_id,
        node_id=FOLDER_NODE_ID,
        members=members,
        kept=KeptAccess.NOTHING,
        keys=keys,
    )


def show_restored(restored: Restored, store: Path | None = None) -> None:
    """Print what became of the backup's access rules and runs. The commands in the advice name a store's folder."""
    _show_access(restored.access)
    if restored.holds_runs:
        option = "" if store is None else printable(f" -e {shlex.quote(str(store.absolute()))}")
        click.echo("Runs and schedules are paused, since they may have finished after the backup was taken.")
        click.echo(f"  Look at `tallystick run list{option}`, and cancel what must not happen again.")
        click.echo(f"  Then run `tallystick run resume{option}`.")


def _show_access(access: RestoredAccess | None) -> None:
    """Print it; nothing for a backup without rules."""
    if access is None:
        return
    if access.mode is None:
        click.echo("The access rules of the backup were left out: callers have no identity here.")
        return
    click.echo(f"The access rules were restored as they were at the time of the backup, in the mode {access.mode}.")
    if access.tokens_left_out:
        left_out = pluralize(access.tokens_left_out, "token")
        click.echo(f"  Left out: {left_out}, since tokens revoked later would work again. --keep-tokens keeps them.")
    if access.tokens_kept:
        click.echo(f"  Kept: {pluralize(access.tokens_kept, 'token')}. Tokens that were revoked later work again.")
    names = one_line(", ".join(access.blocked)) or "nobody"
    click.echo(f"  Blocked: {names}. Block names that were revoked later with `tallystick access revoke NAME`.")
