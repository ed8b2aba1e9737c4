"""Check whether a program may write a state of an older schema version without an upcaster."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from tallystick._client_state.calls import ClientCalls
from tallystick._model.log import Consistency, Snapshot
from tallystick._model.schemas import Compatibility, Schema, SubjectKind
from tallystick.errors import Conflict, Reason
from tallystick.schemas.registry import Schemas
from tallystick.schemas.version_cache import has_no_state
from tallystick.v1 import common_pb2


class StateSchemas(Struct, frozen=True):
    """All versions of the schemas for states of a namespace."""

    versions: tuple[Schema, ...]

    @classmethod
    async def load(cls, calls: ClientCalls, namespace: str, timeout_s: float | None) -> StateSchemas:
        """Read them from the cluster."""
        schemas = Schemas(calls, namespace=namespace, actor="", consistency=Consistency.LINEARIZABLE)
        found = [schema async for schema in schemas.list(timeout_s=timeout_s)]
        return cls(tuple(schema for schema in found if schema.subject.kind is SubjectKind.STATE))

    def check_compatible(self, agent: str, older: int, newer: int) -> None:
        """Check that an agent's states of an older version are valid in a newer one without changes.

        Raises:
            Conflict: `STATE_VERSION`, they need an upcaster.
        """
        own = [schema for schema in self.versions if agent.startswith(schema.subject.name)]
        subject = max((schema.subject for schema in own), key=lambda subject: len(subject.name), default=None)
        for schema in own:
            is_between = max(older, 1) < schema.version <= newer
            if schema.subject == subject and is_between and schema.compatibility is Compatibility.NONE:
                raise Conflict(
                    f"agent {agent!r} has version {newer} of {str(subject)!r}, and the state to write has version "
                    f"{older}: this program needs the upcaster from version {schema.version - 1}",
                    reason=Reason.STATE_VERSION,
                    metadata={"subject": str(subject), "version": str(newer), "asked": str(older)},
                )


async def check_comparable(
    calls: ClientCalls, ref: common_pb2.AgentRef, states: Iterable[Snapshot], timeout_s: float | None
) -> None:
    """Check that states of an agent can be compared and merged, although some may have an older schema version.

    Raises:
        Conflict: `STATE_VERSION`, an older one needs an upcaster, which this program does not have.
    """
    versions = {max(state.given_version, 1) for state in states if not has_no_state(state)}
    if len(versions) > 1:
        schemas = await StateSchemas.load(calls, ref.namespace, timeout_s)
        schemas.check_compatible(ref.agent, min(versions), max(versions))
