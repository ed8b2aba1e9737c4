"""Where commands write backups and read them: files, folders and S3-compatible buckets."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import click

from tallystick_node.backups.repository import BackupBucket, BackupFolder, BackupRepository, download
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.storage_access import storage_exit_code
from tallystick_node.config.parsers import read_s3_location
from tallystick_node.config.values import S3Location
from tallystick_node.storage.errors import StorageError

_TAR: Final = (".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz")


def find_repository(target: str) -> BackupRepository | None:
    """Return the folder or bucket that a target of a backup names, or None if it is a file.

    Raises:
        CliError: it is a URL that cannot be used, or ends like a folder and is none.
    """
    location = _s3_location(target)
    if location is not None:
        return BackupBucket(location)
    if Path(target).is_dir():
        return BackupFolder(Path(target))
    if target.endswith("/"):
        raise CliError(f"the folder {target} does not exist", ExitCode.REFUSED, "Create it, or mount it.")
    return None


@contextmanager
def open_source(source: str) -> Iterator[tuple[str, Path]]:
    """Yield the location and a local path of a backup. Other files and folders are returned unchanged.

    For a folder or S3 prefix with backups it is the newest one. A backup in a bucket is copied to `TMPDIR` first.

    Raises:
        CliError: there is no backup, or it cannot be read.
    """
    location = _s3_location(source)
    try:
        if location is None:
            newest = _newest_in(Path(source))
            yield str(newest), newest
            return
        if not location.prefix.endswith(_TAR):
            bucket = BackupBucket(location)
            location = read_s3_location(bucket.location(bucket.newest()))
        with tempfile.TemporaryDirectory(prefix="tallystick-restore-") as folder:
            copy = Path(folder) / "backup.tar"
            download(location, copy)
            yield str(location), copy
    except StorageError as error:
        raise CliError(str(error), storage_exit_code(error)) from error


def _newest_in(path: Path) -> Path:
    """Return the newest backup of a folder, and any other path unchanged."""
    if not path.exists():
        raise click.BadParameter(f"Path '{path}' does not exist.")
    folder = BackupFolder(path)
    return Path(folder.location(folder.newest())) if path.is_dir() and folder.names() else path


def _s3_location(text: str) -> S3Location | None:
    if not text.startswith("s3://"):
        return None
    if find_spec("boto3") is None:
        raise CliError("s3:// needs boto3", ExitCode.USAGE, "Install tallystick[s3], or use a folder.")
    try:
        return read_s3_location(text)
    except ValueError as error:
        raise CliError(str(error), ExitCode.USAGE) from error
