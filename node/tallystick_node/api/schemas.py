"""Implements `tallystick.v1.SchemaService`: registers, checks and reads JSON Schemas."""

from __future__ import annotations

import hashlib
from typing import Final

import orjson

from tallystick._model.fields import Fields
from tallystick.errors import Conflict, Invalid, Reason
from tallystick.v1 import schema_pb2, schema_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.api.headers import Headers
from tallystick_node.core.checks import check_name
from tallystick_node.core.json_values import parse_json
from tallystick_node.core.schemas import (
    Compatibility,
    RegisterSchema,
    SchemaRecord,
    SchemaResult,
    Subject,
    SubjectKind,
    check_subject,
)
from tallystick_node.schemas.compatibility import incompatibilities
from tallystick_node.schemas.document_rules import validate_document
from tallystick_node.schemas.validators import Problem, Validators, compile_document
from tallystick_node.services.replicated_log import ReplicatedLog, page_items
from tallystick_node.storage.state.queries import StateQueries
from tallystick_node.storage.state.schemas import SchemaAfter

ATTEMPTS: Final = 8
"""Attempts at a registration without an explicit version while other clients register versions of the same schema."""

_SHOWN_PROBLEMS: Final = 3
"""Maximum number of problems listed in an error message."""


_COMPATIBILITIES: Final = {
    schema_pb2.SCHEMA_COMPATIBILITY_UNSPECIFIED: Compatibility.BACKWARD,
    schema_pb2.SCHEMA_COMPATIBILITY_BACKWARD: Compatibility.BACKWARD,
    schema_pb2.SCHEMA_COMPATIBILITY_NONE: Compatibility.NONE,
}


class SchemaServicer(calls.StoreServicer, schema_pb2_grpc.SchemaServiceServicer):
    """Implements `tallystick.v1.SchemaService`."""

    add_to = schema_pb2_grpc.add_SchemaServiceServicer_to_server

    def __init__(self, log: ReplicatedLog, reads: StateQueries, headers: Headers, validators: Validators) -> None:
        super().__init__(log, reads, headers)
        self._validators = validators

    @calls.unary
    async def RegisterSchema(
        self, request: schema_pb2.RegisterSchemaRequest, context: Context
    ) -> schema_pb2.RegisterSchemaResponse:
        """Register a version; 0 means the next one. Registering the newest document again returns its version."""
        namespace, subject, version = request.namespace, _subject(request.subject), request.version
        compatibility = _compatibility(request.compatibility)
        actor, timeout_s = calls.actor(context, request.actor), calls.timeout_s(context)
        check_name("namespace", namespace)
        check_subject(subject)
        document = _compile_document(request.document)
        for left in reversed(range(ATTEMPTS)):
            await self._log.catch_up(timeout_s)
            newest = self._newest(namespace, subject)
            following = newest.version + 1 if newest is not None else 1
            if newest is not None and newest.document == document:
                following = newest.version
            elif newest is not None and version in {0, following} and compatibility is Compatibility.BACKWARD:
                _check_compatible(newest, _incompatibilities(newest, document))
            # The command names the version that it creates, so it fails if another was registered after the comparison.
            command = RegisterSchema(
                self._log.unix_ms(), namespace, subject, version or following, document, compatibility, actor
            )
            try:
                done = await self._log.submit(command, timeout_s, SchemaResult)
            except Conflict:
                if version or not left:
                    raise
            else:
                info = _info(done.record, document=True)
                return schema_pb2.RegisterSchemaResponse(
                    header=self._headers.make(), schema=info, replayed=done.replayed
                )
        raise AssertionError("the last attempt raises")

    @calls.unary
    async def CheckSchema(
        self, request: schema_pb2.CheckSchemaRequest, context: Context
    ) -> schema_pb2.CheckSchemaResponse:
        """Check a schema without registering it, and a value against it. No document means the registered one."""
        namespace, subject = request.namespace, _subject(request.subject)
        compatibility = _compatibility(request.compatibility)
        check_name("namespace", namespace)
        check_subject(subject)
        document = _compile_document(request.document) if request.document else b""
        await self._log.ready(read_options(request.options, context))
        incompatible: list[Problem] = []
        if not document:
            record = self._log.read_or_stop(lambda: self._reads.registry.schema(namespace, subject, request.version))
            document, version, is_registered = record.document, record.version, True
        else:
            newest = self._newest(namespace, subject)
            is_registered = newest is not None and newest.document == document
            version = 1 if newest is None else newest.version + (not is_registered)
            if newest is not None and compatibility is Compatibility.BACKWARD:
                incompatible = _incompatibilities(newest, document)
        invalid: list[Problem] = []
        if request.value:
            hash_ = hashlib.sha256(document).digest()
            invalid = self._validators.problems(document, hash_, parse_json(request.value))
        return schema_pb2.CheckSchemaResponse(
            header=self._headers.make(),
            version=version,
            is_registered=is_registered,
            incompatible=map(_problem, incompatible),
            invalid=map(_problem, invalid),
        )

    @calls.unary
    async def GetSchema(self, request: schema_pb2.GetSchemaRequest, context: Context) -> schema_pb2.GetSchemaResponse:
        subject = _subject(request.subject)
        check_name("namespace", request.namespace)
        check_subject(subject)
        await self._log.ready(read_options(request.options, context))
        record = self._log.read_or_stop(
            lambda: self._reads.registry.schema(request.namespace, subject, request.version)
        )
        return schema_pb2.GetSchemaResponse(header=self._headers.make(), schema=_info(record, document=True))

    @calls.unary
    async def ListSchemas(
        self, request: schema_pb2.ListSchemasRequest, context: Context
    ) -> schema_pb2.ListSchemasResponse:
        subject = _subject(request.subject) if request.HasField("subject") else None
        after = (
            SchemaAfter(_subject(request.after.subject), request.after.version) if request.HasField("after") else None
        )
        check_name("namespace", request.namespace)
        if subject is not None:
            check_subject(subject)
        await self._log.ready(read_options(request.options, context))
        items = page_items("limit", request.limit)
        page = self._log.read_or_stop(lambda: self._reads.registry.schemas(request.namespace, subject, after, items))
        listed = [_info(record, document=False) for record in page.items]
        return schema_pb2.ListSchemasResponse(header=self._headers.make(), schemas=listed, more=page.more)

    def _newest(self, namespace: str, subject: Subject) -> SchemaRecord | None:
        if not self._log.read_or_stop(lambda: self._reads.registry.newest_version(namespace, subject)):
            return None
        return self._log.read_or_stop(lambda: self._reads.registry.schema(namespace, subject, 0))


def _subject(message: schema_pb2.SchemaSubject) -> Subject:
    match message.WhichOneof("of"):
        case "event_kind":
            return Subject(SubjectKind.EVENT, message.event_kind)
        case "state_prefix":
            return Subject(SubjectKind.STATE, message.state_prefix)
        case _:
            raise Invalid(
                "the subject of a schema must be a kind of events or of states", metadata={"field": "subject"}
            )


def _compatibility(number: schema_pb2.SchemaCompatibility.ValueType) -> Compatibility:
    known = _COMPATIBILITIES.get(number)
    if known is None:
        raise Invalid(f"unknown compatibility {number}", metadata={"field": "compatibility"})
    return known


_problem: Final = Fields()(Problem, schema_pb2.SchemaProblem)
_schema: Final = messages.fields(SchemaRecord, schema_pb2.SchemaInfo, given=("document",))


def _info(record: SchemaRecord, *, document: bool) -> schema_pb2.SchemaInfo:
    return _schema(record, document=record.document if document else b"")


def _compile_document(text: bytes) -> bytes:
    document = validate_document(text)
    compile_document(orjson.loads(document))
    return document


def _incompatibilities(old: SchemaRecord, document: bytes) -> list[Problem]:
    return incompatibilities(orjson.loads(old.document), orjson.loads(document))


def _check_compatible(old: SchemaRecord, problems: list[Problem]) -> None:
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
