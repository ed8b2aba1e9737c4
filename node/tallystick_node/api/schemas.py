"""Implements `tallystick.v1.SchemaService`: registers, checks and reads JSON Schemas."""

from __future__ import annotations

from typing import Final

from tallystick._model.fields import Fields
from tallystick.errors import Invalid
from tallystick.v1 import schema_pb2, schema_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.api.headers import Headers
from tallystick_node.core.schemas import Compatibility, SchemaRecord, Subject, SubjectKind
from tallystick_node.schemas.validators import Problem
from tallystick_node.services.schemas import SchemaService
from tallystick_node.storage.state.schemas import SchemaAfter

_COMPATIBILITIES: Final = {
    schema_pb2.SCHEMA_COMPATIBILITY_UNSPECIFIED: Compatibility.BACKWARD,
    schema_pb2.SCHEMA_COMPATIBILITY_BACKWARD: Compatibility.BACKWARD,
    schema_pb2.SCHEMA_COMPATIBILITY_NONE: Compatibility.NONE,
}


class SchemaServicer(calls.Servicer, schema_pb2_grpc.SchemaServiceServicer):
    """Implements `tallystick.v1.SchemaService`."""

    add_to = schema_pb2_grpc.add_SchemaServiceServicer_to_server

    def __init__(self, schemas: SchemaService, headers: Headers) -> None:
        self._schemas = schemas
        self._headers = headers

    @calls.unary
    async def RegisterSchema(
        self, request: schema_pb2.RegisterSchemaRequest, context: Context
    ) -> schema_pb2.RegisterSchemaResponse:
        done = await self._schemas.register(
            request.namespace,
            _subject(request.subject),
            request.document,
            version=request.version,
            compatibility=_compatibility(request.compatibility),
            actor=calls.actor(context, request.actor),
            timeout_s=calls.timeout_s(context),
        )
        info = _info(done.record, document=True)
        return schema_pb2.RegisterSchemaResponse(header=self._headers.make(), schema=info, replayed=done.replayed)

    @calls.unary
    async def CheckSchema(
        self, request: schema_pb2.CheckSchemaRequest, context: Context
    ) -> schema_pb2.CheckSchemaResponse:
        found = await self._schemas.check(
            request.namespace,
            _subject(request.subject),
            request.document,
            version=request.version,
            compatibility=_compatibility(request.compatibility),
            value=request.value or None,
            read_from=read_options(request.options, context),
        )
        return schema_pb2.CheckSchemaResponse(
            header=self._headers.make(),
            version=found.version,
            is_registered=found.is_registered,
            incompatible=map(_problem, found.incompatible),
            invalid=map(_problem, found.invalid),
        )

    @calls.unary
    async def GetSchema(self, request: schema_pb2.GetSchemaRequest, context: Context) -> schema_pb2.GetSchemaResponse:
        how = read_options(request.options, context)
        record = await self._schemas.get(request.namespace, _subject(request.subject), request.version, how)
        return schema_pb2.GetSchemaResponse(header=self._headers.make(), schema=_info(record, document=True))

    @calls.unary
    async def ListSchemas(
        self, request: schema_pb2.ListSchemasRequest, context: Context
    ) -> schema_pb2.ListSchemasResponse:
        subject = _subject(request.subject) if request.HasField("subject") else None
        after = (
            SchemaAfter(_subject(request.after.subject), request.after.version) if request.HasField("after") else None
        )
        how = read_options(request.options, context)
        page = await self._schemas.schemas(request.namespace, subject, after, request.limit, how)
        listed = [_info(record, document=False) for record in page.items]
        return schema_pb2.ListSchemasResponse(header=self._headers.make(), schemas=listed, more=page.more)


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
