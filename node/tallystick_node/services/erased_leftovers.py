"""Find the files that a node knows of, that may have an erased agent's data, and that it never removes itself."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from tallystick_node.access.owned_names import questions_prefix
from tallystick_node.config.values import NodeConfig, S3Location
from tallystick_node.core.types import Target
from tallystick_node.services.retention.archive.base import run_in_daemon_thread
from tallystick_node.services.retention.archive.log_file import path_part
from tallystick_node.services.retention.archive.s3 import open_client
from tallystick_node.storage.files import FileSystem, RealFiles
from tallystick_node.storage.replaced_folder import KEPT_PREFIX
from tallystick_node.storage.state.install import DAMAGED_NAME

ARCHIVE_TIMEOUT_S: Final = 8.0
"""Time for a look into an archive."""
FOLDERS_LISTED: Final = 100
"""Folders of the agent and its questions that are listed for an archive."""


class Leftover(NamedTuple):
    """A file or folder; `kind` is as in `tallystick.v1.Leftover`."""

    kind: str
    location: str


async def find_leftovers(config: NodeConfig, files: FileSystem, target: Target) -> list[Leftover]:
    """Return the agent's folders in the archives, and older data in the data folder."""
    folder = config.data_folder
    names = sorted(RealFiles().list_names(folder))
    found = [Leftover("damaged_database", str(folder / name)) for name in names if name.startswith(DAMAGED_NAME)]
    found += [Leftover("replaced_folder", str(folder / name)) for name in names if name.startswith(KEPT_PREFIX)]
    archived = await asyncio.gather(*(_in_archive(each.location, files, target) for each in config.archives))
    return found + [each for some in archived for each in some]


async def _in_archive(location: Path | S3Location, files: FileSystem, target: Target) -> list[Leftover]:
    namespace = path_part(target.namespace)
    starts = (f"{path_part(target.agent)}/", path_part(questions_prefix(target.agent)))
    if isinstance(location, Path):
        root, look = f"{location / namespace}/", partial(_in_folder, files, location, namespace, starts)
    else:
        prefix = f"{location.prefix}/{namespace}/" if location.prefix else f"{namespace}/"
        root, look = f"s3://{location.bucket}/{prefix}", partial(_in_bucket, location, prefix, starts)
    try:
        async with asyncio.timeout(ARCHIVE_TIMEOUT_S):
            names = await run_in_daemon_thread(look)
    except Exception:  # noqa: BLE001 - boto3 has errors of many kinds, and all mean that the content is unknown
        return [Leftover("unchecked_archive", root + starts[0])]
    return [Leftover("archive", root + name) for name in names[:FOLDERS_LISTED]]


def _in_folder(files: FileSystem, folder: Path, namespace: str, starts: tuple[str, ...]) -> Sequence[str]:
    files.list_names(folder)  # raises if it is not mounted
    try:
        return sorted(f"{name}/" for name in files.list_names(folder / namespace) if f"{name}/".startswith(starts))
    except FileNotFoundError:
        return ()


def _in_bucket(location: S3Location, prefix: str, starts: tuple[str, ...]) -> Sequence[str]:
    client, names = open_client(location), set[str]()
    for start in starts:
        page = client.list_objects_v2(Bucket=location.bucket, Prefix=prefix + start, MaxKeys=FOLDERS_LISTED)
        names |= {each["Key"].removeprefix(prefix).partition("/")[0] + "/" for each in page.get("Contents", ())}
    return sorted(names)
