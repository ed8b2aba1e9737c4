"""An archive in an S3-compatible store. Needs the optional package boto3.

The store verifies the MD5 checksum before it confirms a file. boto3 finds the credentials itself (environment, shared
files, role of the machine); they are never in the configuration.
"""

from __future__ import annotations

import base64
import hashlib
import os
from typing import Any, Final, Protocol

from tallystick_node.config.values import S3Location
from tallystick_node.services.retention.archive.base import ArchiveError, RunBlocking, run_in_daemon_thread

CONNECT_TIMEOUT_S: Final = 5.0
READ_TIMEOUT_S: Final = 20.0
ATTEMPTS: Final = 3

_CHECKSUM_VARIABLE: Final = "AWS_REQUEST_CHECKSUM_CALCULATION"
_NOT_THERE: Final = frozenset({"404", "NoSuchKey", "NotFound", "403", "AccessDenied"})
"""Without permission to list a bucket, a missing object gives status 403."""


class _Objects(Protocol):
    """The methods of boto3's client that are used."""

    def head_object(self, *, Bucket: str, Key: str) -> object:  # noqa: N803
        """Raise an error if an object does not exist."""

    def put_object(self, *, Bucket: str, Key: str, Body: bytes, ContentMD5: str, ContentType: str) -> object:  # noqa: N803
        """Store an object."""


class S3Archive:
    """Stores archive files as objects of a bucket."""

    def __init__(self, location: S3Location, apart: RunBlocking = run_in_daemon_thread) -> None:
        self._location = location
        self._apart = apart
        self._client: _Objects | None = None

    async def put(self, name: str, data: bytes) -> str:
        """Store a file, and return its URL."""
        return await self._apart(lambda: self._put(name, data))

    async def has(self, name: str) -> bool:
        """Return whether a file is stored."""
        return await self._apart(lambda: self._has(name))

    def _has(self, name: str) -> bool:
        import botocore.exceptions

        bucket, key = self._location.bucket, self._key(name)
        try:
            self._open_client().head_object(Bucket=bucket, Key=key)
        except botocore.exceptions.ClientError as error:
            if error.response.get("Error", {}).get("Code") in _NOT_THERE:
                return False
            raise ArchiveError(f"cannot check s3://{bucket}/{key}: {error}") from error
        except (botocore.exceptions.BotoCoreError, ValueError) as error:
            raise ArchiveError(f"cannot check s3://{bucket}/{key}: {error}") from error
        return True

    def _key(self, name: str) -> str:
        return f"{self._location.prefix}/{name}" if self._location.prefix else name

    def _open_client(self) -> _Objects:
        if self._client is None:
            self._client = open_client(self._location)
        return self._client

    def _put(self, name: str, data: bytes) -> str:
        import botocore.exceptions

        bucket, key = self._location.bucket, self._key(name)
        digest = base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()
        try:
            self._open_client().put_object(
                Bucket=bucket, Key=key, Body=data, ContentMD5=digest, ContentType="application/octet-stream"
            )
        except (botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError, ValueError) as error:
            raise ArchiveError(f"cannot write s3://{bucket}/{key}: {error}") from error
        return f"s3://{bucket}/{key}"


def open_client(location: S3Location) -> Any:
    """Return boto3's client for a bucket. It connects with its first call."""
    import boto3
    from botocore.config import Config

    return boto3.session.Session().client(
        "s3",
        endpoint_url=location.endpoint or None,
        region_name=location.region or None,
        config=Config(
            connect_timeout=CONNECT_TIMEOUT_S,
            read_timeout=READ_TIMEOUT_S,
            retries={"total_max_attempts": ATTEMPTS, "mode": "standard"},
            # Some other stores support only MD5, not the newer checksums.
            request_checksum_calculation=None if os.environ.get(_CHECKSUM_VARIABLE) else "when_required",
            s3={"addressing_style": "path"} if location.endpoint else {},
        ),
    )
