"""`tallystick backup` and `tallystick verify backup`."""

from __future__ import annotations

import asyncio
import fcntl
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import aclosing, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import IO

import click

from tallystick import Revision
from tallystick._cluster.backup import stream_backup
from tallystick._common.printable import one_line
from tallystick._common.private_files import open_private
from tallystick._common.system import sync_file
from tallystick._model.json import clock
from tallystick.errors import NoLeader, Reason, Unavailable
from tallystick_node.backups.file import BackupInfo, read_info, unpack
from tallystick_node.backups.keys import source_keys
from tallystick_node.backups.repository import BackupFolder, BackupName, BackupRepository
from tallystick_node.backups.restore import check
from tallystick_node.cli.backup_places import find_repository
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.key_options import key_options, with_store_keys
from tallystick_node.cli.output import size, write_json
from tallystick_node.cli.storage_access import storage_exit_code
from tallystick_node.cli.units import read_duration
from tallystick_node.storage.encryption.errors import NoKeyError
from tallystick_node.storage.encryption.master_keys import MasterKey
from tallystick_node.storage.errors import BackupDamagedError, StorageError
from tallystick_node.storage.files import RealFiles

_REPORT_EVERY_BYTES = 16 * 1024 * 1024
_AFTER_A_LOSS = "If the cluster has lost its data, restore that backup. Otherwise move it away or remove it yourself."
_WITHOUT_MAJORITY = (
    "If the majority is lost for good: stop one of the remaining nodes and run `tallystick "
    "restore` with its data folder."
)


@click.command("backup")
@click.argument("target", type=click.Path(), metavar="FILE|FOLDER|s3://BUCKET/PREFIX")
@click.option("--overwrite", is_flag=True, help="Overwrite the file, unless it has data that the new backup lacks.")
@click.option("--check/--no-check", default=True, help="Verify the backup afterwards. Needs as much free space again.")
@click.option("--no-documents", is_flag=True, help="Leave out shared documents, if no node has contexts enabled.")
@click.option("--require-encryption", is_flag=True, help="Take the backup only from an encrypted node.")
@click.option(
    "--remove-older-than",
    "max_age_s",
    callback=read_duration,
    metavar="DURATION",
    help="Then remove older backups of this cluster from FOLDER or the bucket, such as 30d.",
)
@connection_options
def backup(
    connection: Connection,
    target: str,
    max_age_s: int,
    *,
    overwrite: bool,
    check: bool,
    no_documents: bool,
    require_encryption: bool,
) -> None:
    """Back up a running cluster.

    The backup contains every namespace, and every write that was acknowledged before it started. One node makes it
    while the cluster keeps serving; choose the node with --endpoints. The file appears only when it is complete, and
    `tallystick restore` creates a new cluster from it.

    If you name an existing FOLDER or a bucket, the file is named after the cluster and the time, such as
    prod-20260131T120000Z.tar. A backup for a bucket is written to TMPDIR first. An old backup is never removed if it
    has data that the new one lacks, or can't be read; the command then keeps both and fails.

    An encrypted node verifies and encrypts its backup itself, so this command needs no key.

    \b
    Examples:
      tallystick backup backup.tar
      tallystick backup /var/backups/tallystick --remove-older-than 30d
    """
    repository = find_repository(target)
    if repository is None:
        if max_age_s:
            message = f"{target} is not a folder, but --remove-older-than needs one"
            raise CliError(message, ExitCode.REFUSED, "Create the folder, or mount it.")
        _refuse_existing(Path(target), overwrite=overwrite)
    removed: list[str] = []
    with _work_file(target, repository) as file:
        try:
            with _partial(file) as (partial, out):
                asyncio.run(
                    _receive(
                        connection, out, with_documents=not no_documents, encrypted_only=require_encryption, check=check
                    )
                )
                info = _check_partial(partial) if check else read_info(partial)
                size_bytes = partial.stat().st_size
                name = BackupName.of(info)
                if repository is None:
                    _refuse_existing(file, overwrite=overwrite)
                    _refuse_loss(file, info)
                    partial.replace(file)
                    RealFiles().sync_folder(file.parent)
                else:
                    repository.add(partial, name)
        except NoLeader as error:
            raise CliError(str(error), ExitCode.UNAVAILABLE, _WITHOUT_MAJORITY) from error
        except Unavailable as error:
            if not require_encryption or error.reason != Reason.BEHIND:
                raise
            raise CliError(str(error), ExitCode.UNAVAILABLE, "Name an encrypted node with --endpoints.") from error
        except StorageError as error:
            raise CliError(
                str(error), storage_exit_code(error), "No backup was written. Retry with another node."
            ) from error
    if repository is not None and max_age_s:
        removed = _remove_older(repository, info, max_age_s)
    location = target if repository is None else repository.location(name)
    show(location, info, size_bytes, removed if max_age_s else None, as_json=connection.as_json)


@click.command("backup")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--checksums-only", is_flag=True, help="Check only that the file is complete. Needs no key and no space.")
@click.option("--json", "as_json", is_flag=True, help="JSON output, for programs.")
@key_options
def verify_backup(file: Path, masters: list[MasterKey], *, checksums_only: bool, as_json: bool) -> None:
    """Verify every row of a backup, without a node.

    The backup is unpacked next to FILE, or in TMPDIR if that folder is read-only, which needs free space. An encrypted
    one needs a key, and stays encrypted.
    """
    try:
        info = unpack(file, None) if checksums_only else check_backup(file, with_store_keys(masters))
    except NoKeyError as error:
        raise CliError(
            str(error), ExitCode.USAGE, "Add --encryption-key, --recovery-key or --checksums-only."
        ) from error
    show(str(file), info, file.stat().st_size, as_json=as_json)


def check_backup(path: Path, masters: Sequence[MasterKey] = ()) -> BackupInfo:
    """Verify a backup, with temporary copies in the same folder, or in TMPDIR if that folder cannot be written.

    Raises:
        StorageError: it is damaged, or no key fits.
    """
    data_keys = source_keys(path, masters)
    try:
        work = tempfile.TemporaryDirectory(prefix=f".{path.name}.", dir=path.parent)
    except OSError:
        work = tempfile.TemporaryDirectory(prefix="tallystick-verify-")
    with work as folder:
        return check(path, Path(folder), data_keys)


def show(
    location: str, info: BackupInfo, size_bytes: int, removed: Sequence[str] | None = None, *, as_json: bool
) -> None:
    """Print the metadata of a backup, and which older ones were removed."""
    revision = str(Revision(info.group, info.position))
    time = clock(datetime.fromtimestamp(info.time_unix_ms / 1000, UTC))
    if as_json:
        write_json(
            {
                "file": location,
                "size_bytes": size_bytes,
                "cluster_id": info.cluster_id,
                "node_id": info.node_id,
                "revision": revision,
                "time": time,
                "version": info.version,
                "members": list(info.members),
                "encrypted": info.data_key is not None,
                **({} if removed is None else {"removed": list(removed)}),
            }
        )
        return
    about = f"{time}, {size(size_bytes)}" + ("" if info.data_key is None else ", encrypted")
    click.echo(one_line(f"{location}: cluster {info.cluster_id} at revision {revision}, {about}"))
    for each in removed or ():
        click.echo(one_line(f"removed {each}"))


@contextmanager
def _work_file(target: str, repository: BackupRepository | None) -> Iterator[Path]:
    """Yield the path that a backup is made next to."""
    if repository is None:
        yield Path(target)
    elif isinstance(repository, BackupFolder):
        yield Path(target) / "backup"
    else:
        with tempfile.TemporaryDirectory(prefix="tallystick-backup-") as folder:
            yield Path(folder) / "backup"


def _remove_older(repository: BackupRepository, info: BackupInfo, max_age_s: int) -> list[str]:
    location = repository.location(BackupName.of(info))
    try:
        removed, kept = repository.remove_older(info, max_age_s)
    except (StorageError, OSError) as error:
        message = f"{location} is complete, but older backups could not be removed: {error}"
        raise CliError(message, ExitCode.REFUSED) from error
    if kept:
        message = f"{location} is complete, but {len(kept)} of the old backups had to stay: {kept[-1]}"
        raise CliError(message, ExitCode.REFUSED, _AFTER_A_LOSS)
    return removed


def _refuse_loss(file: Path, new: BackupInfo) -> None:
    """Refuse to overwrite a backup that the new one does not supersede."""
    try:
        old = read_info(file)
    except FileNotFoundError, BackupDamagedError:
        return
    if not new.supersedes(old):
        raise CliError(f"{file} has data that the new backup lacks, so it stays", ExitCode.REFUSED, _AFTER_A_LOSS)


def _check_partial(path: Path) -> BackupInfo:
    """Verify a backup that this process has locked, in a folder that the next backup removes after a crash."""
    if read_info(path).data_key is not None:  # the node has verified the rows
        return unpack(path, None)
    folder = path.with_name(f"{path.name}.check")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700)
    try:
        return check(path, folder)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _refuse_existing(file: Path, *, overwrite: bool) -> None:
    if file.exists() and not overwrite:
        raise CliError(f"{file} exists", ExitCode.REFUSED, "Choose another name, or add --overwrite.")


async def _receive(
    connection: Connection, out: IO[bytes], *, with_documents: bool, encrypted_only: bool, check: bool
) -> None:
    size_bytes = reported_bytes = 0
    async with connection.open() as client:
        calls = client._calls  # noqa: SLF001 - the command line is one project with the client
        parts = stream_backup(calls, with_documents=with_documents, encrypted_only=encrypted_only, check=check)
        async with aclosing(parts):
            async for part in parts:
                if encrypted_only and not size_bytes and read_info(Path("the backup"), part).data_key is None:
                    raise CliError("a node of an older version sent a plain backup", ExitCode.REFUSED, "Upgrade it.")
                out.write(part)
                size_bytes += len(part)
                if sys.stderr.isatty() and size_bytes - reported_bytes > _REPORT_EVERY_BYTES:
                    reported_bytes = size_bytes
                    click.echo(f"\r\x1b[K{size(size_bytes)}", err=True, nl=False)
    out.flush()
    sync_file(out.fileno())


@contextmanager
def _partial(file: Path) -> Iterator[tuple[Path, IO[bytes]]]:
    """Open `FILE.partial`, replacing remains of an earlier run. It is removed at the end unless it was renamed."""
    path = file.with_name(file.name + ".partial")
    with open_private(path, "ab") as out:
        try:
            fcntl.flock(out, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise _being_written(path) from None
        if not _is_open(path, out):  # another backup was finished and renamed before this process had the lock
            raise _being_written(path)
        out.truncate(0)
        try:
            yield path, out
        finally:
            if _is_open(path, out):
                path.unlink()


def _is_open(path: Path, file: IO[bytes]) -> bool:
    """Return whether `path` still names the open file."""
    try:
        return os.path.samestat(path.stat(), os.fstat(file.fileno()))
    except FileNotFoundError:
        return False


def _being_written(path: Path) -> CliError:
    message = f"another backup is being written to {path}"
    return CliError(message, ExitCode.UNAVAILABLE, "Wait for it, or choose another name.")
