"""Implements `tallystick.v1.ErasureService`: commits erasures, and reports what is left of them on this node.

After the commit, each node cleans its own files (`services/erased_files.py`).
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from tallystick._model.question_names import questions_prefix
from tallystick.v1 import erasure_pb2_grpc
from tallystick.v1.erasure_pb2 import EraseAgentRequest, EraseAgentResponse, GetErasureRequest, GetErasureResponse
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context
from tallystick_node.api.headers import Headers
from tallystick_node.config.values import NodeConfig, S3Location
from tallystick_node.consensus.replica import Replica
from tallystick_node.core import limits
from tallystick_node.core.checks import check_target
from tallystick_node.core.erasures import EraseAgent, EraseResult
from tallystick_node.core.types import Idempotency, Target
from tallystick_node.services.applier import Outcomes
from tallystick_node.services.erased_files import ErasedFiles
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.services.retention.archive.base import run_in_daemon_thread
from tallystick_node.services.retention.archive.log_file import path_part
from tallystick_node.services.retention.archive.s3 import open_client
from tallystick_node.storage.files import FileSystem, RealFiles
from tallystick_node.storage.replaced_folder import KEPT_PREFIX
from tallystick_node.storage.state.install import DAMAGED_NAME
from tallystick_node.storage.state.queries import StateQueries

ARCHIVE_TIMEOUT_S: Final = 8.0
"""Time for a look into an archive."""

FOLDERS_LISTED: Final = 100
"""Folders of the agent and its questions that are listed for an archive."""

_FINGERPRINT: Final = hashlib.sha256(b"erase").digest()[:16]
"""The same for all requests, since the name of the receipt covers the agent."""


class ErasureServicer(calls.StoreServicer, erasure_pb2_grpc.ErasureServiceServicer):
    """Implements `tallystick.v1.ErasureService`: commits erasures, and reports what is left of them on this node.

    After the commit, each node cleans its own files (`services/erased_files.py`).
    """

    add_to = erasure_pb2_grpc.add_ErasureServiceServicer_to_server

    def __init__(
        self,
        log: ReplicatedLog,
        reads: StateQueries,
        headers: Headers,
        replica: Replica[Outcomes],
        cleaning: ErasedFiles,
        config: NodeConfig,
        files: FileSystem,
    ) -> None:
        super().__init__(log, reads, headers)
        self._replica = replica
        self._cleaning = cleaning
        self._config = config
        self._files = files

    @calls.unary
    async def EraseAgent(self, request: EraseAgentRequest, context: Context) -> EraseAgentResponse:
        """Commit one command of an erasure, and list what the state still has that may be the agent's."""
        target, timeout_s = messages.target(request.agent), calls.timeout_s(context)
        command = EraseAgent(
            self._log.unix_ms(),
            target,
            questions_prefix(target.agent),
            Idempotency(request.idempotency_key, _FINGERPRINT),
            request.epoch,
            request.actor,
            keeps_keys=True,
        )
        done = await self._log.submit(command, timeout_s, EraseResult)
        erasures = self._reads.erasures
        team_checkpoints = self._log.read_or_stop(lambda: erasures.team_checkpoints(command, is_alone=False))
        return EraseAgentResponse(
            header=self._headers.make(),
            revision=messages.revision(done.position),
            number=done.number,
            cluster_id=self._config.cluster_id,
            members={member.node_id: member.client_endpoint for member in self._replica.members.all},
            team_checkpoints=team_checkpoints[: limits.PAGE_ITEMS],
            unreferenced_payloads=self._log.read_or_stop(lambda: erasures.unreferenced_payloads(target.namespace)),
            written=self._log.read_or_stop(lambda: erasures.written_by(target, request.keep)),
        )

    @calls.unary
    async def GetErasure(self, request: GetErasureRequest, _context: Context) -> GetErasureResponse:
        target = messages.target(request.agent)
        check_target(target)
        response = GetErasureResponse(header=self._headers.make(), cluster_id=self._config.cluster_id)
        if self._cleaning.finished < request.number:
            response.waits = self._cleaning.waits or "it has not applied the erasure yet"
            return response
        for kind, location in await find_leftovers(self._config, self._files, target):
            response.leftovers.add(kind=kind, location=location)
        return response


class Leftover(NamedTuple):
    """A file or folder; `kind` is as in `tallystick.v1.Leftover`."""

    kind: str
    location: str


async def find_leftovers(config: NodeConfig, files: FileSystem, target: Target) -> list[Leftover]:
    """Return the agent's folders in the archives, and older data in the data folder. The node never removes them."""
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
