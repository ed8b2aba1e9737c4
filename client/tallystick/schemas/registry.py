"""Register and read the JSON Schemas of a namespace: `client.schemas`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from typing import Final, Literal

from tallystick._client_state.calls import ClientCalls
from tallystick._connection.undecided_advice import if_undecided
from tallystick._model.json import JSON, JSONLike, decode, encode
from tallystick._model.log import Consistency, DecidedMutation, Revision
from tallystick._model.schemas import (
    Compatibility,
    Schema,
    SchemaCheck,
    Subject,
    check_of,
    compatibility_number,
    schema_of,
    subject_message,
)
from tallystick.errors import Conflict, Denied, Invalid, NotFound, Unavailable, Undecided
from tallystick.history.diff import same
from tallystick.history.earlier_attempt import WITH_PINNED_KEY, pin_in, pinned_key
from tallystick.schemas.bulk_migration import MAX_CONCURRENCY, MIGRATED_AT_ONCE, BulkMigration
from tallystick.schemas.migration_results import MigrationReport, OnProgress
from tallystick.schemas.pydantic_models import Model, document_of
from tallystick.schemas.upcasters import UpcasterChain
from tallystick.v1 import schema_pb2

PAGE: Final = 200

_NEVER_NEXT: Final = (1 << 31) - 1
"""The highest version that nodes accept in a request. No subject reaches it."""

type AnySchema = Mapping[str, JSONLike] | type[Model]
"""A JSON Schema (2020-12), or a Pydantic model."""

type AnyCompatibility = Compatibility | Literal["backward", "none"]


class Schemas:
    """The schemas of a namespace. Created by `Client.schemas`; holds no connection.

    Every method may raise `Unavailable` (nothing happened). A subject is a text, `state of PREFIX`, `state` or `event
    KIND`, or a `Subject`.
    """

    def __init__(self, calls: ClientCalls, *, namespace: str, actor: str, consistency: Consistency) -> None:
        self._calls = calls
        self._namespace = namespace
        self._actor = actor
        self._consistency = consistency

    async def register(
        self,
        subject: str | Subject,
        schema: AnySchema,
        *,
        version: int = 0,
        compatibility: AnyCompatibility = Compatibility.BACKWARD,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Schema:
        """Register the next version of a schema, for events of a kind or for states of agents.

        A registered version is returned as it is, so a program may register its schemas whenever it starts. Give
        `version` then, or an older program registers its schema again as the newest version.

        Example:
            await client.schemas.register("state of planner-", Plan, version=2)

        Args:
            schema: a JSON Schema (2020-12) of 64 KiB at most, or a Pydantic model.
            version: number of the new version; 0: the next one, or the newest if the schema is unchanged.
            compatibility: `"backward"` refuses a schema unless all values of the previous version are valid; `"none"`
                does not, for changes with a migration.
            idempotency_key: the key in the `metadata` of this call's `Undecided`. The repetition returns the version
                that the first call registered, also if others were registered since.

        Raises:
            Invalid: `SCHEMA_INCOMPATIBLE`, the metadata have the path and the rule; or it is no JSON Schema; or the
                key is not one that `Undecided` has named for this call.
            Conflict: `SCHEMA_CONFLICT`, the next version has another number.
            QuotaExceeded: the namespace has too many schemas.
        """
        parsed = Subject.parse(subject)
        request = schema_pb2.RegisterSchemaRequest(
            namespace=self._namespace,
            subject=subject_message(parsed),
            version=_version(version),
            document=encode(document_of(schema)),
            compatibility=_number(compatibility),
            actor=self._actor,
        )
        call = ("register", self._namespace, str(parsed), version, decode(request.document), request.compatibility)
        if idempotency_key:
            request.version = int(pin_in(idempotency_key, *call))
        elif not version:
            request.version = await self._version_for(parsed, request, timeout_s)
        with if_undecided(WITH_PINNED_KEY, idempotency_key=pinned_key(str(request.version), *call)):
            while True:  # It ends, since a namespace has a limited number of versions.
                try:
                    return await self._register(request, timeout_s)
                except Conflict as error:
                    if version or request.version > int(error.metadata.get("newest", 0)):
                        raise
                # Another program took this number. An earlier attempt may have the next one, so none is skipped.
                request.version += 1

    async def check(
        self,
        subject: str | Subject,
        schema: AnySchema,
        *,
        compatibility: AnyCompatibility = Compatibility.BACKWARD,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> SchemaCheck:
        """Check whether `register` would accept a schema. Changes nothing.

        Raises:
            Invalid: it is no JSON Schema.
        """
        request = schema_pb2.CheckSchemaRequest(
            document=encode(document_of(schema)), compatibility=_number(compatibility)
        )
        return await self._check(subject, request, consistency, timeout_s)

    async def check_value(
        self,
        subject: str | Subject,
        value: JSONLike,
        *,
        version: int = 0,
        schema: AnySchema | None = None,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> SchemaCheck:
        """Check whether a value is valid. Changes nothing.

        Args:
            version: the version to check against; 0: the newest.
            schema: check against this schema instead, registered or not.

        Raises:
            NotFound: there is no such version.
            Invalid: the schema is no JSON Schema.
        """
        request = schema_pb2.CheckSchemaRequest(version=_version(version), value=encode(value))
        if schema is not None:
            request.document = encode(document_of(schema))
            request.compatibility = schema_pb2.SCHEMA_COMPATIBILITY_NONE
        return await self._check(subject, request, consistency, timeout_s)

    async def get(
        self,
        subject: str | Subject,
        version: int = 0,
        *,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> Schema:
        """Return a version of a schema with its document; 0: the newest.

        Raises:
            NotFound: there is no such schema or version.
        """
        consistency = consistency or self._consistency
        request = schema_pb2.GetSchemaRequest(
            namespace=self._namespace,
            options=self._calls.session.read_options(consistency),
            subject=subject_message(Subject.parse(subject)),
            version=_version(version),
        )
        answer = await self._calls.read(
            lambda node: node.schemas.GetSchema, request, consistency=consistency, timeout_s=timeout_s
        )
        return schema_of(answer.schema, replayed=False)

    def list(
        self,
        subject: str | Subject | None = None,
        *,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[Schema]:
        """Yield all versions of all schemas, or of one subject, without documents.

        Those of events are ordered by kind, those of states by prefix. `timeout_s` limits the fetch of each page.
        """
        of = None if subject is None else Subject.parse(subject)
        return self._list(of, consistency or self._consistency, timeout_s)

    async def migrate(
        self,
        prefix: str,
        to_version: int | None = None,
        *,
        branches: bool = False,
        progress: OnProgress | None = None,
        concurrency: int = MIGRATED_AT_ONCE,
        timeout_s: float | None = None,
    ) -> MigrationReport:
        """Migrate the states of all agents with a name prefix to a schema version, with the upcasters of this client.

        Each migrated agent gets one mutation. Agents with that version or a newer one are skipped, so an interrupted
        run can be repeated. A failed migration (an upcaster raised, the result is not valid, another client holds the
        lease) is reported, and the run continues. Agents that a schema with a longer prefix applies to are left out.

        Example:
            report = await client.schemas.migrate("planner-", 2, progress=print)

        Args:
            to_version: None: the version that this client supports.
            branches: migrate all branches, not only `main`. Others are migrated when this client writes to them.
            progress: called after each agent; may be a coroutine function.
            concurrency: number of agents that are migrated at the same time, 1 to 64.
            timeout_s: time limit of each call to the nodes.

        Raises:
            Invalid: this client has no upcasters for states with this prefix, or none to this version.
            NotFound: the version is not registered.
            Unavailable, Undecided: no majority answers; call it again.
        """
        subject = Subject.state(prefix)
        chain = self._calls.versions.known.of_states(prefix)
        if chain is None or not 1 <= (chain.version if to_version is None else to_version) <= chain.version:
            wanted = f" to version {to_version}" if to_version is not None else ""
            text = f"this client has no upcaster for {str(subject)!r}{wanted}"
            raise Invalid(text, metadata={"subject": str(subject)})
        if not 1 <= concurrency <= MAX_CONCURRENCY:
            raise Invalid(f"the concurrency must be between 1 and {MAX_CONCURRENCY}", metadata={"field": "concurrency"})
        target = await self.get(subject, to_version or chain.version, timeout_s=timeout_s)
        longer = {
            schema.subject.name
            async for schema in self.list(timeout_s=timeout_s)
            if schema.subject.kind is subject.kind and len(schema.subject.name) > len(prefix)
        }
        migration = BulkMigration(
            self._calls,
            namespace=self._namespace,
            actor=self._actor,
            chain=chain,
            to_version=target.version,
            left_alone=tuple(longer),
            with_branches=branches,
            progress=progress,
            timeout_s=timeout_s,
        )
        return await migration.run(concurrency)

    async def payload(self, mutation: DecidedMutation, *, timeout_s: float | None = None) -> JSON:
        """Return the payload of a custom event, migrated to the version that this client supports.

        A payload of a newer version, or of a kind without a schema in this client, is returned as it is. An event
        without a version has the newest one of its time, which is read from a node once.

        Raises:
            Invalid: an upcaster is missing.
        """
        chain = self._calls.versions.known.of_event(mutation.kind)
        if chain is None:
            return mutation.payload
        version = mutation.mutation.schema_version or await self._newest_at(chain, mutation.revision, timeout_s)
        return mutation.payload if version >= chain.version else chain.bring(mutation.payload, version)

    async def _register(self, request: schema_pb2.RegisterSchemaRequest, timeout_s: float | None) -> Schema:
        answer = await self._calls.write(lambda node: node.schemas.RegisterSchema, request, key="", timeout_s=timeout_s)
        self._calls.session.saw(answer.schema.revision)
        return schema_of(answer.schema, replayed=answer.replayed)

    async def _version_for(
        self, subject: Subject, request: schema_pb2.RegisterSchemaRequest, timeout_s: float | None
    ) -> int:
        """Return the number that a schema would get now: that of the newest version if it is equal, else the next."""
        try:
            newest = await self.get(subject, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
        except NotFound:
            return 1
        except Denied:  # The right to register does not include reading, but a refusal names the newest version too.
            request.version = _NEVER_NEXT
        else:
            return newest.version if same(newest.document, decode(request.document)) else newest.version + 1
        try:
            return (await self._register(request, timeout_s)).version
        except Conflict as error:
            return int(error.metadata["newest"]) + 1
        except Undecided as error:  # This request cannot have registered anything.
            raise Unavailable(f"the newest version of {str(subject)!r} could not be read") from error

    async def _newest_at(self, chain: UpcasterChain, revision: Revision, timeout_s: float | None) -> int:
        """Return the newest version that was registered before a revision; 0: none."""
        versions = self._calls.versions
        if versions.newest_at(chain, revision.position) is None:
            listed = self.list(chain.subject, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
            positions = [schema.revision.position async for schema in listed]
            versions.saw_registrations(chain, revision.position, positions)
        return versions.newest_at(chain, revision.position) or 0

    async def _check(
        self,
        subject: str | Subject,
        request: schema_pb2.CheckSchemaRequest,
        consistency: Consistency | None,
        timeout_s: float | None,
    ) -> SchemaCheck:
        consistency = consistency or self._consistency
        request.namespace = self._namespace
        request.subject.CopyFrom(subject_message(Subject.parse(subject)))
        request.options.CopyFrom(self._calls.session.read_options(consistency))
        answer = await self._calls.read(
            lambda node: node.schemas.CheckSchema, request, consistency=consistency, timeout_s=timeout_s
        )
        return check_of(answer)

    async def _list(
        self, subject: Subject | None, consistency: Consistency, timeout_s: float | None
    ) -> AsyncGenerator[Schema]:
        request = schema_pb2.ListSchemasRequest(namespace=self._namespace, limit=PAGE)
        if subject is not None:
            request.subject.CopyFrom(subject_message(subject))
        while True:
            request.options.CopyFrom(self._calls.session.read_options(consistency))
            page = await self._calls.read(
                lambda node: node.schemas.ListSchemas, request, consistency=consistency, timeout_s=timeout_s
            )
            for message in page.schemas:
                yield schema_of(message, replayed=False)
            if not (page.more and page.schemas):
                return
            request.after.CopyFrom(page.schemas[-1])


def _version(version: int) -> int:
    if not 0 <= version < 1 << 32:
        raise Invalid("versions start at 1", metadata={"field": "version"})
    return version


def _number(compatibility: AnyCompatibility) -> schema_pb2.SchemaCompatibility.ValueType:
    try:
        return compatibility_number(Compatibility(compatibility))
    except ValueError:
        raise Invalid("the compatibility must be `backward` or `none`", metadata={"field": "compatibility"}) from None
