"""A client's cache of schema versions: those registered, and those of agents' states.

The version of a state never decreases while its agent exists, so a version that was seen once need not be read again.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from copy import replace
from typing import Final

from tallystick._model.json import JSON
from tallystick._model.log import STATE, Mutation, Snapshot
from tallystick._model.schemas import Subject
from tallystick.errors import Conflict, Reason
from tallystick.schemas.known_schemas import KnownSchemas
from tallystick.schemas.pydantic_models import Model
from tallystick.schemas.unknown_fields import keep_unknown_fields
from tallystick.schemas.upcasters import BEFORE_SCHEMAS, UpcasterChain

SEEN: Final = 10_000
"""Maximum number of logs in each table of the cache. The oldest are removed."""

MODELS: Final = 4
"""Maximum number of models that are remembered for each log: those with which it was read last."""


type LogName = tuple[str, str]
"""An agent's name and a branch."""


class SchemaVersionCache:
    """The schemas that a client supports, and the versions that it has seen. Each client has one."""

    def __init__(self, known: KnownSchemas) -> None:
        self.known = known
        self._current: dict[LogName, int] = {}
        self._given: dict[LogName, int] = {}
        self._migrated_at: dict[LogName, int] = {}
        self._models: dict[LogName, tuple[type[Model], ...]] = {}
        self._registered: set[Subject] = set()
        self._registrations: dict[Subject, tuple[int, Sequence[int]]] = {}

    def is_current(self, log: LogName) -> bool:
        """Return whether the stored state is known to have the version of this program."""
        return log in self._current

    def mark_current(self, log: LogName, version: int) -> None:
        """Record that the stored state has the version of this program."""
        _remember(self._current, log, version)

    def invalidate(self, log: LogName) -> None:
        """Discard a log's version after a refused write, since the agent may have been deleted and created again."""
        self._current.pop(log, None)

    def saw_migration(self, log: LogName, seq: int) -> None:
        """Record that the mutation at this seq migrated the state."""
        _remember(self._migrated_at, log, seq)

    def expected(self, log: LogName, seq: int | None) -> int | None:
        """Return the `expected_seq` for a write, moved past a migration if the program has read the upcasted state."""
        # A program that read the stored state expects the old format: its write is refused.
        migrated_at = self._migrated_at.get(log)
        was_given = seq is not None and self._given.get(log) == seq
        return migrated_at if was_given and migrated_at == (seq or 0) + 1 else seq

    def saw_model(self, log: LogName, model: type[Model]) -> None:
        """Record that the program read the state as this model."""
        others = [each for each in self._models.get(log, ()) if each is not model]
        _remember(self._models, log, (*others[1 - MODELS :], model))

    def keep_unknown_fields(self, log: LogName, stored: JSON, saved: JSON) -> JSON:
        """Return a state to save, with the fields of the stored one that the models of this program do not know."""
        models = self._models.get(log)
        return keep_unknown_fields(stored, saved, models) if models else saved

    def is_registered(self, chain: UpcasterChain) -> bool:
        """Return whether the version of this program is known to be registered, which is permanent."""
        return chain.subject in self._registered

    def saw_registered(self, chain: UpcasterChain) -> None:
        """Record that the version of this program is registered."""
        self._registered.add(chain.subject)

    def saw_registrations(self, chain: UpcasterChain, as_of: int, positions: Sequence[int]) -> None:
        """Record the global positions at which versions 1, 2, ... were registered, up to position `as_of`."""
        self._registrations[chain.subject] = (as_of, positions)

    def newest_at(self, chain: UpcasterChain, position: int) -> int | None:
        """Return the newest version that was registered before a position; None if that is not known."""
        as_of, positions = self._registrations.get(chain.subject, (0, ()))
        return bisect_left(positions, position) if position <= as_of else None

    def forget(self, agent: str) -> None:
        """Remove a deleted agent."""
        for seen in (self._current, self._given, self._migrated_at):
            for log in [log for log in seen if log[0] == agent]:
                del seen[log]

    def mark_raw_read(self, log: LogName) -> None:
        """Record that the program has read the stored state without upcasting."""
        self._given.pop(log, None)

    def upcast(self, log: LogName, snapshot: Snapshot) -> Snapshot:
        """Return the snapshot with its state in the version of this program. A newer state is left as it is.

        Raises:
            Invalid: an upcaster is missing.
        """
        chain = self.known.of_agent(log[0])
        if chain is None or has_no_state(snapshot) or snapshot.state_version >= chain.version:
            return snapshot
        state = chain.bring(snapshot.state, snapshot.state_version)
        _remember(self._given, log, snapshot.seq)
        return replace(snapshot, state=state, given_version=chain.version)

    def stamped(self, agent: str, mutations: Sequence[Mutation]) -> Sequence[Mutation]:
        """Add the supported schema versions to mutations that have none."""
        if self.known.is_empty:
            return mutations
        chain = self.known.of_agent(agent)
        return [self.known.stamped(mutation, chain) for mutation in mutations]

    def to_check(self, agent: str, mutations: Sequence[Mutation]) -> UpcasterChain | None:
        """Return the chain for the state that these mutations change; None if they change none, or it has no schema."""
        if self.known.is_empty:
            return None
        changes = any(mutation.kind == STATE and not mutation.schema_version for mutation in mutations)
        return self.known.of_agent(agent) if changes else None


def has_no_state(snapshot: Snapshot) -> bool:
    """Return whether the state is still empty, so that it has no version. Events may have been logged."""
    return snapshot.state_version == BEFORE_SCHEMAS and snapshot.state == {}


def newer(chain: UpcasterChain, stored: int) -> Conflict:
    """Return the error of a write to a state with a newer version than this program supports."""
    return Conflict(
        f"the state has version {stored} of {chain.subject}, but this program supports version {chain.version}",
        reason=Reason.STATE_VERSION,
        metadata={"subject": str(chain.subject), "version": str(stored), "asked": str(chain.version)},
    )


def _remember[T](seen: dict[LogName, T], log: LogName, value: T) -> None:
    seen.pop(log, None)
    seen[log] = value
    if len(seen) > SEEN:
        del seen[next(iter(seen))]
