"""Folders and S3 prefixes that keep backups of one or more clusters, named `CLUSTER-20260131T120000Z.tar`.

The time in a name is when the backup began, by cluster time. Ages are compared by it, so that a wrong clock on the
machine that removes old backups removes none too early.

A later backup need not be a better one, since a cluster that has lost its disks starts empty under its old id. So a
backup is removed, or passed over by a restore, only in favor of one that supersedes it (`BackupInfo.supersedes`).
"""

from __future__ import annotations

import base64
import hashlib
import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

from tallystick_node.backups.file import BackupInfo, read_info
from tallystick_node.config.values import S3Location
from tallystick_node.services.retention.archive.s3 import open_client
from tallystick_node.storage.errors import BackupDamagedError, StorageError
from tallystick_node.storage.files import RealFiles

_TIME_FORMAT: Final = "%Y%m%dT%H%M%SZ"
_READ_BYTES: Final = 1024 * 1024
_HEAD_BYTES: Final = 64 * 1024
"""The start of a backup that is downloaded to read its description."""
_NAME: Final = re.compile(r"(?P<cluster>.+)-(?P<time>[0-9]{8}T[0-9]{6}Z)\.tar")


@dataclass(frozen=True, slots=True, order=True)
class BackupName:
    """Cluster and time of a backup in a repository."""

    time: datetime
    cluster_id: str

    def __str__(self) -> str:
        return f"{self.cluster_id}-{self.time.strftime(_TIME_FORMAT)}.tar"

    @classmethod
    def of(cls, info: BackupInfo) -> BackupName:
        """Return the name for a backup."""
        return cls(datetime.fromtimestamp(info.time_unix_ms // 1000, UTC), info.cluster_id)

    @classmethod
    def parse(cls, text: str) -> BackupName | None:
        """Return the parts of a name, or None if it is not one of a backup."""
        found = _NAME.fullmatch(text)
        try:
            time = datetime.strptime(found["time"], _TIME_FORMAT).replace(tzinfo=UTC) if found else None
        except ValueError:
            return None
        return cls(time, found["cluster"]) if found and time else None


class BackupRepository(ABC):
    """Keeps backups under their names. Methods raise `StorageError` or OSError if the folder or bucket refuses."""

    @abstractmethod
    def names(self) -> list[BackupName]:
        """Return all backups, the oldest first."""

    @abstractmethod
    def location(self, name: BackupName) -> str:
        """Return the path or URL of a backup."""

    @abstractmethod
    def add(self, file: Path, name: BackupName) -> None:
        """Keep a complete backup durably. `file` may be moved."""

    @abstractmethod
    def remove(self, name: BackupName) -> None:
        """Remove a backup."""

    @abstractmethod
    def info(self, name: BackupName) -> BackupInfo:
        """Return the description of a backup. Raises as `read_info`."""

    def remove_older(self, newest: BackupInfo, max_age_s: int) -> tuple[list[str], list[str]]:
        """Remove the backups that `newest` supersedes, if they are `max_age_s` older.

        Returns:
            The locations of the removed backups, and a sentence for each one of the cluster that stays despite its age.
        """
        oldest = BackupName.of(newest).time - timedelta(seconds=max_age_s)
        removed, kept = [], []
        for name in self.names():
            if name.cluster_id != newest.cluster_id or name.time >= oldest:
                continue
            try:
                info = self.info(name)
            except (StorageError, OSError) as error:
                kept.append(str(error))
                continue
            if newest.supersedes(info):
                self.remove(name)
                removed.append(self.location(name))
            else:
                kept.append(f"{self.location(name)} has data that the new backup lacks")
        return removed, kept

    def newest(self) -> BackupName:
        """Return the newest backup.

        Raises:
            StorageError: there is none, there are backups of several clusters, or the newest lacks data of another.
        """
        names = self.names()
        last = {name.cluster_id: name for name in names}
        if not last:
            raise StorageError(f"there are no backups in {self}")
        if len(last) > 1:
            choices = ", ".join(self.location(name) for name in last.values())
            raise StorageError(f"{self} has backups of several clusters: name one of {choices}")
        newest = self.info(names[-1])
        for name in reversed(names[:-1]):
            with suppress(BackupDamagedError):  # It could not be restored anyway.
                if not newest.supersedes(self.info(name)):
                    raise StorageError(
                        f"{self.location(name)} has data that the newest backup, {self.location(names[-1])}, lacks: "
                        "name the one to restore"
                    )
        return names[-1]


class BackupFolder(BackupRepository):
    """Keeps backups in an existing folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def __str__(self) -> str:
        return str(self._folder)

    def names(self) -> list[BackupName]:
        """Return all backups, the oldest first."""
        return _parse(path.name for path in self._folder.iterdir() if path.is_file())

    def location(self, name: BackupName) -> str:
        """Return the path of a backup."""
        return str(self._folder / str(name))

    def add(self, file: Path, name: BackupName) -> None:
        """Move a complete and synced file of the same disk into the folder."""
        file.replace(self._folder / str(name))
        RealFiles().sync_folder(self._folder)

    def remove(self, name: BackupName) -> None:
        """Remove a backup."""
        (self._folder / str(name)).unlink(missing_ok=True)

    def info(self, name: BackupName) -> BackupInfo:
        """Return the description of a backup."""
        return read_info(self._folder / str(name))


class BackupBucket(BackupRepository):
    """Keeps backups as objects of an S3-compatible bucket. Needs the optional package boto3."""

    def __init__(self, location: S3Location) -> None:
        self._location = location
        self._client = open_client(location)
        for operation in ("PutObject", "UploadPart"):
            self._client.meta.events.register(f"before-parameter-build.s3.{operation}", _add_md5)

    def __str__(self) -> str:
        return str(self._location)

    def names(self) -> list[BackupName]:
        """Return all backups, the oldest first."""
        with _convert_errors(f"cannot list {self}"):
            pages = self._client.get_paginator("list_objects_v2").paginate(
                Bucket=self._location.bucket, Prefix=self._key(""), Delimiter="/"
            )
            keys = [str(each["Key"]) for page in pages for each in page.get("Contents", ())]
        return _parse(key.removeprefix(self._key("")) for key in keys)

    def location(self, name: BackupName) -> str:
        """Return the URL of a backup, with the options of the repository's URL."""
        return str(replace(self._location, prefix=self._key(str(name))))

    def add(self, file: Path, name: BackupName) -> None:
        """Upload a file, in parts if it is large."""
        with _convert_errors(f"cannot write {self.location(name)}"):
            self._client.upload_file(str(file), self._location.bucket, self._key(str(name)))

    def remove(self, name: BackupName) -> None:
        """Remove a backup."""
        with _convert_errors(f"cannot remove {self.location(name)}"):
            self._client.delete_object(Bucket=self._location.bucket, Key=self._key(str(name)))

    def info(self, name: BackupName) -> BackupInfo:
        """Return the description of a backup, without downloading the rest."""
        with _convert_errors(f"cannot read {self.location(name)}"):
            answer = self._client.get_object(
                Bucket=self._location.bucket, Key=self._key(str(name)), Range=f"bytes=0-{_HEAD_BYTES - 1}"
            )
            with closing(answer["Body"]) as body:
                return read_info(Path(str(name)), body.read(_HEAD_BYTES))

    def _key(self, name: str) -> str:
        return f"{self._location.prefix}/{name}" if self._location.prefix else name


def download(location: S3Location, target: Path) -> None:
    """Copy the object whose key is the location's prefix into a file. Raises `StorageError` if that fails."""
    with _convert_errors(f"cannot read {location}"):
        open_client(location).download_file(location.bucket, location.prefix, str(target))


def _add_md5(params: dict[str, Any], **_: object) -> None:
    """Add the checksum of an upload or a part. Buckets with Object Lock demand one, and all stores know MD5."""
    body, digest = params["Body"], hashlib.md5(usedforsecurity=False)
    start = body.tell()
    while data := body.read(_READ_BYTES):
        digest.update(data)
    body.seek(start)
    params["ContentMD5"] = base64.b64encode(digest.digest()).decode()


def _parse(names: Iterable[str]) -> list[BackupName]:
    return sorted(filter(None, map(BackupName.parse, names)))


@contextmanager
def _convert_errors(message: str) -> Iterator[None]:
    import botocore.exceptions
    from boto3.exceptions import Boto3Error

    try:
        yield
    except (botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError, Boto3Error, ValueError) as error:
        raise StorageError(f"{message}: {error}") from error
