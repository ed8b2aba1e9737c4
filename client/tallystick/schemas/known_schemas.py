"""The schema versions that a program supports, as passed to `tallystick.connect(schemas=...)`.

Subjects without a supported version are read and written without migration. The nodes check all writes in any case.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from copy import replace
from dataclasses import dataclass
from typing import TypeAlias

from tallystick._model.log import STATE, Mutation
from tallystick._model.schemas import Subject, SubjectKind
from tallystick.errors import Invalid
from tallystick.schemas.upcasters import Upcaster, UpcasterChain


@dataclass(frozen=True, slots=True)
class SupportedSchema:
    """The version of a schema that a program supports: `SupportedSchema("state of planner-", 1)`.

    Not needed with upcasters, unless the newest version has none.

    Raises:
        Invalid: the subject is not valid, or the version is below 1.
    """

    subject: str | Subject
    version: int

    def __post_init__(self) -> None:
        Subject.parse(self.subject)
        if self.version < 1:
            raise Invalid("versions start at 1", metadata={"field": "version"})


Known = SupportedSchema
"""The same as `SupportedSchema`."""

SchemaKnowledge: TypeAlias = "SupportedSchema | Upcaster"


class KnownSchemas:
    """All schemas that a client was created with. Immutable."""

    def __init__(self, given: Iterable[SchemaKnowledge] = ()) -> None:
        upcasters: dict[Subject, list[Upcaster]] = {}
        versions: dict[Subject, int] = {}
        for each in given:
            if isinstance(each, Upcaster):
                upcasters.setdefault(each.subject, []).append(each)
                continue
            subject = Subject.parse(each.subject)
            if versions.setdefault(subject, each.version) != each.version:
                raise Invalid(f"{subject} was given with two versions", metadata={"subject": str(subject)})
        self._chains: Mapping[Subject, UpcasterChain] = {
            subject: UpcasterChain.of(subject, upcasters.get(subject, ()), versions.get(subject, 0))
            for subject in {**upcasters, **versions}
        }

    @property
    def is_empty(self) -> bool:
        """Whether there are none."""
        return not self._chains

    def of_states(self, prefix: str) -> UpcasterChain | None:
        """Return the chain for exactly this prefix, or None."""
        return self._chains.get(Subject.state(prefix))

    def of_agent(self, name: str) -> UpcasterChain | None:
        """Return the chain for an agent's state, which is that of the longest matching prefix, or None."""
        chain: UpcasterChain | None = None
        for subject, candidate in self._chains.items():
            is_of = subject.kind is SubjectKind.STATE and name.startswith(subject.name)
            if is_of and (chain is None or len(subject.name) > len(chain.subject.name)):
                chain = candidate
        return chain

    def of_event(self, kind: str) -> UpcasterChain | None:
        """Return the chain for events of a kind, or None."""
        return self._chains.get(Subject.event(kind))

    def stamped(self, mutation: Mutation, states: UpcasterChain | None) -> Mutation:
        """Add the supported schema version to a mutation, unless it has a version or there is no schema for it.

        Args:
            states: the chain for the state of the written agent.
        """
        if mutation.schema_version or not self._chains:
            return mutation
        chain = states if mutation.kind == STATE else self.of_event(mutation.kind)
        return mutation if chain is None else replace(mutation, schema_version=chain.version)
