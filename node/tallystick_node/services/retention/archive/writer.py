"""Writes parts of logs to archives, with the payloads that they refer to.

An archive gets one request at a time. If a request times out, no other one is sent until it ends; the same request can
be awaited again. All errors of archives are raised as `ArchiveError`, so that they do not stop the node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from tallystick_node.config.values import ArchiveSetting
from tallystick_node.services.retention.archive.base import Archive, ArchiveError
from tallystick_node.services.retention.archive.encrypted import EncryptedArchive
from tallystick_node.services.retention.archive.folder import FolderArchive
from tallystick_node.services.retention.archive.log_file import ArchivePart, compress_part
from tallystick_node.services.retention.archive.payload_files import PayloadFiles, manifest_name
from tallystick_node.services.retention.archive.s3 import S3Archive
from tallystick_node.storage.encryption.data_keys import DataKey
from tallystick_node.storage.files import FileSystem

log = logging.getLogger(__name__)

ARCHIVE_TIMEOUT_S: Final = 60.0
"""Timeout for one file."""

PAYLOADS_REMEMBERED: Final = 10_000
"""Maximum number of payloads remembered as archived. For others, the archive is asked again."""


class _Asked(NamedTuple):
    """A request that an archive has not answered yet."""

    what: str
    answer: asyncio.Task[str]


class ArchiveWriter:
    """Writes to the archives of a node's configuration.

    Attributes:
        failing: reason why the last file could not be written, by archive name.
    """

    def __init__(
        self, archives: Mapping[str, Archive], payloads: PayloadFiles, timeout_s: float = ARCHIVE_TIMEOUT_S
    ) -> None:
        self._archives = archives
        self._payloads = payloads
        self._timeout_s = timeout_s
        self._put_before: dict[tuple[str, str], None] = {}
        self._asked: dict[str, _Asked] = {}
        self.failing: dict[str, str] = {}

    async def put_part(self, archive: str, part: ArchivePart) -> str:
        """Archive a part of a log with the payloads that it refers to, and return its location when it is durable.

        Raises:
            ArchiveError: the data may not be stored.
        """
        try:
            for payload_id in await self._payloads.list_ids(part):
                await self._put_payload(archive, part.target.namespace, payload_id)
            where = await self._put(archive, part.name, lambda: compress_part(part))
        except ArchiveError as error:
            if archive not in self.failing:
                log.warning(
                    "cannot write to an archive; retention keeps the history that should go there",
                    extra={"event": "archive_failed", "archive": archive, "why": str(error)},
                )
            self.failing[archive] = str(error)
            raise
        if self.failing.pop(archive, None) is not None:
            log.info("archive is writable again", extra={"event": "archive_works", "archive": archive})
        return where

    async def _put_payload(self, archive: str, namespace: str, payload_id: bytes) -> None:
        manifest = manifest_name(namespace, payload_id)
        if (archive, manifest) in self._put_before:
            return
        if not await self._ask(archive, f"the check of {manifest}", lambda place: _whether(place, manifest)):
            async with aclosing(self._payloads.files(namespace, payload_id)) as files:
                name = ""
                async for name, data in files:
                    await self._put(archive, name, partial(bytes, data))
            if name != manifest:  # the payload was deleted meanwhile
                return
        self._put_before[archive, manifest] = None
        if len(self._put_before) > PAYLOADS_REMEMBERED:
            del self._put_before[next(iter(self._put_before))]

    async def _put(self, archive: str, name: str, make: Callable[[], bytes]) -> str:
        return await self._ask(archive, name, lambda place: _put(place, name, make))

    async def _ask(self, archive: str, what: str, ask: Callable[[Archive], Coroutine[None, None, str]]) -> str:
        place = self._archives.get(archive)
        if place is None:
            raise ArchiveError(f"this node's configuration has no archive {archive!r}")
        asked = self._asked.get(archive)
        if asked is not None and asked.answer.done() and asked.what != what:
            asked.answer.exception()  # marks the error as handled
            asked = None
        if asked is None:
            asked = self._asked[archive] = _Asked(what, asyncio.create_task(ask(place)))
        if asked.what == what:
            await asyncio.wait((asked.answer,), timeout=self._timeout_s)
        if not asked.answer.done():
            raise ArchiveError(f"no answer yet from the archive for {asked.what}")
        del self._asked[archive]
        try:
            return asked.answer.result()
        except ArchiveError:
            raise
        except Exception as error:
            log.exception("unexpected error of an archive", extra={"event": "archive_bug"})
            raise ArchiveError(f"{type(error).__name__}: {error}") from error


async def _put(place: Archive, name: str, make: Callable[[], bytes]) -> str:
    return await place.put(name, await asyncio.to_thread(make))


async def _whether(place: Archive, name: str) -> str:
    return name if await place.has(name) else ""


def open_archives(
    settings: Iterable[ArchiveSetting], files: FileSystem, node_id: str, data_key: DataKey | None = None
) -> dict[str, Archive]:
    """Return the configured archives by name, which encrypt their files if there is a key. This connects to none."""
    archives = {each.name: _open(each, files, node_id) for each in settings}
    if data_key is None:
        return archives
    return {name: EncryptedArchive(archive, data_key) for name, archive in archives.items()}


def _open(setting: ArchiveSetting, files: FileSystem, node_id: str) -> Archive:
    if isinstance(setting.location, Path):
        return FolderArchive(files, setting.location, node_id)
    return S3Archive(setting.location)
