"""Registers, checks and reads JSON Schemas of events and agent states.

A new version is compared with the newest one before it is proposed. The command names the version that it creates, so
it fails if another one was registered meanwhile.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import orjson

from tallystick.errors import Conflict, Invalid, Reason, Unavailable
from tallystick_node.core.checks import check_name
from tallystick_node.core.json_values import parse_json
from tallystick_node.core.schemas import (
    Compatibility,
    RegisterSchema,
    SchemaRecord,
    SchemaResult,
    Subject,
    check_subject,
)
from tallystick_node.schemas.compatibility import incompatibilities
from tallystick_node.schemas.document_rules import validate_document
from tallystick_node.schemas.references import has_simple_references
from tallystick_node.schemas.validators import Problem, Validators, compile_document
from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog, page_items
from tallystick_node.storage.pages import Page
from tallystick_node.storage.state.schemas import SchemaAfter, SchemaQueries

ATTEMPTS: Final = 8
"""Attempts at a registration without an explicit version while other clients register versions of the same schema."""

_REFERENCES_VERSION: Final = 2
"""First version whose nodes read schemas with other references than `#` and `#/$defs/NAME`."""

_SHOWN_PROBLEMS: Final = 3
"""Maximum number of problems listed in an error message."""


@dataclass(frozen=True, slots=True)
class SchemaCheckResult:
    """Result of checking a schema and, optionally, a value.

    Attributes:
        version: version of the document, or the one that it would get.
        is_registered: whether the document is registered as that version.
    """

    version: int
    is_registered: bool
    incompatible: list[Problem]
    invalid: list[Problem]


class SchemaService:
    """Use cases of schemas.

    Args:
        clock_ms: Unix time in milliseconds. It only sets timestamps; no decision depends on it.
        version: newest version of commands that every member reads.
    """

    def __init__(
        self,
        log: ReplicatedLog,
        reads: SchemaQueries,
        validators: Validators,
        clock_ms: Callable[[], int],
        version: Callable[[], int],
    ) -> None:
        self._log = log
        self._reads = reads
        self._validators = validators
        self._clock_ms = clock_ms
        self._version = version

    async def register(
        self,
        namespace: str,
        subject: Subject,
        text: bytes,
        *,
        version: int,
        compatibility: Compatibility,
        actor: str,
        timeout_s: float,
    ) -> SchemaResult:
        """Register a schema version; 0 means the next one. Registering the newest document again returns its version.

        Raises:
            Refused: Invalid (the document, `SCHEMA_INCOMPATIBLE`), Conflict (`SCHEMA_CONFLICT`), QuotaExceeded.
            Unavailable, Undecided: as `ReplicatedLog.submit`; retrying is safe.
        """
        check_name("namespace", namespace)
        check_subject(subject)
        document = _compile_document(text)
        needs_version = 1 if has_simple_references(orjson.loads(document)) else _REFERENCES_VERSION
        for left in reversed(range(ATTEMPTS)):
            await self._log.ready(ReadOptions(Consistency.LINEARIZABLE, 0, timeout_s))
            if self._version() < needs_version:
                raise Unavailable(
                    "a schema can have references other than # and #/$defs/NAME, $id, and anchors only once all nodes "
                    "are upgraded to this version",
                    reason=Reason.BEHIND,
                )
            newest = self._newest(namespace, subject)
            following = newest.version + 1 if newest is not None else 1
            if newest is not None and newest.document == document:
                following = newest.version
            elif newest is not None and version in {0, following} and compatibility is Compatibility.BACKWARD:
                _refuse(newest, _incompatibilities(newest, document))
            command = RegisterSchema(
                self._clock_ms(), namespace, subject, version or following, document, compatibility, actor
            )
            try:
                return await self._log.submit(command, timeout_s, SchemaResult)
            except Conflict:
                if version or not left:
                    raise
        raise AssertionError("the last attempt raises")

    async def check(
        self,
        namespace: str,
        subject: Subject,
        text: bytes,
        *,
        version: int,
        compatibility: Compatibility,
        value: bytes | None,
        read_from: ReadOptions,
    ) -> SchemaCheckResult:
        """Check a schema without registering it, and a value against it.

        Args:
            text: the schema; empty means the registered one of this version.

        Raises:
            Refused: Invalid (the document, or the value is not JSON), NotFound.
            Unavailable, Undecided: this node cannot provide the requested consistency.
        """
        check_name("namespace", namespace)
        check_subject(subject)
        document = _compile_document(text) if text else b""
        await self._log.ready(read_from)
        incompatible: list[Problem] = []
        if not document:
            record = self._log.read_or_stop(lambda: self._reads.schema(namespace, subject, version))
            document, found, is_registered = record.document, record.version, True
        else:
            newest = self._newest(namespace, subject)
            is_registered = newest is not None and newest.document == document
            found = 1 if newest is None else newest.version + (not is_registered)
            if newest is not None and compatibility is Compatibility.BACKWARD:
                incompatible = _incompatibilities(newest, document)
        invalid: list[Problem] = []
        if value is not None:
            hash_ = hashlib.sha256(document).digest()
            invalid = self._validators.problems(document, hash_, parse_json(value))
        return SchemaCheckResult(found, is_registered, incompatible, invalid)

    async def get(self, namespace: str, subject: Subject, version: int, read_from: ReadOptions) -> SchemaRecord:
        """Return a version of a schema; 0 means the newest.

        Raises:
            NotFound: it is not registered.
            Unavailable, Undecided: this node cannot provide the requested consistency.
        """
        check_name("namespace", namespace)
        check_subject(subject)
        await self._log.ready(read_from)
        return self._log.read_or_stop(lambda: self._reads.schema(namespace, subject, version))

    async def schemas(
        self, namespace: str, subject: Subject | None, after: SchemaAfter | None, limit: int, read_from: ReadOptions
    ) -> Page[SchemaRecord]:
        """Return a page of the schemas of a namespace, or of one subject. Raises as `get`."""
        check_name("namespace", namespace)
        if subject is not None:
            check_subject(subject)
        await self._log.ready(read_from)
        items = page_items("limit", limit)
        return self._log.read_or_stop(lambda: self._reads.schemas(namespace, subject, after, items))

    def _newest(self, namespace: str, subject: Subject) -> SchemaRecord | None:
        if not self._log.read_or_stop(lambda: self._reads.newest_version(namespace, subject)):
            return None
        return self._log.read_or_stop(lambda: self._reads.schema(namespace, subject, 0))


def _compile_document(text: bytes) -> bytes:
    document = validate_document(text)
    compile_document(orjson.loads(document))
    return document


def _incompatibilities(old: SchemaRecord, document: bytes) -> list[Problem]:
    return incompatibilities(orjson.loads(old.document), orjson.loads(document))


def _refuse(old: SchemaRecord, problems: list[Problem]) -> None:
    """Raise `Invalid` (`SCHEMA_INCOMPATIBLE`) if there are problems."""
    if not problems:
        return
    shown = "; ".join(f"{each.path or 'the root'} ({each.rule}): {each.message}" for each in problems[:_SHOWN_PROBLEMS])
    more = f"; and {len(problems) - _SHOWN_PROBLEMS} more" if len(problems) > _SHOWN_PROBLEMS else ""
    raise Invalid(
        f"the new schema may reject values that version {old.version} of {str(old.subject)!r} accepts: {shown}{more}",
        reason=Reason.SCHEMA_INCOMPATIBLE,
        metadata={
            "subject": str(old.subject),
            "version": str(old.version),
            "path": problems[0].path,
            "rule": problems[0].rule,
            "problems": str(len(problems)),
        },
    )
