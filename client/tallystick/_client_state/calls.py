"""The transport of one client, together with the state that its features keep between calls."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from tallystick._client_state.rate_spacing import RateSpacing
from tallystick._client_state.shared_timer import SharedTimer
from tallystick._common.encryption.store_keys import StoreKeys
from tallystick._common.keyed_locks import KeyedLocks
from tallystick._connection.calls import Calls
from tallystick._connection.session import Session
from tallystick._model.events import (
    BranchDeletedEvent,
    CheckpointEvent,
    ContextEvent,
    DeletedEvent,
    Event,
    MutationEvent,
)
from tallystick._model.json import JSON
from tallystick._model.log import Mutation
from tallystick.causality.read_tracker import ReadTracker, TaskReadTrackers
from tallystick.leases.lease import ClientLeases
from tallystick.secrets.guard import Guard

if TYPE_CHECKING:
    from tallystick._client import Client
    from tallystick._connection.endpoint import Endpoints
    from tallystick._connection.environment import Environment
    from tallystick._connection.token import Token
    from tallystick.contexts.run_edits import RunEdits
    from tallystick.schemas.version_cache import SchemaVersionCache
    from tallystick.secrets.sources import SecretSource


class ClientCalls(Calls):
    """Code that needs none of this state takes a plain `Calls`.

    Attributes:
        guard: redacts secrets; None unless the program asked for that.
        store_keys: the keys of the client's own files.
        contexts_session: the newest known revisions at which contexts were created, deleted or changed in the log.
        running_steps: held while a step runs, so that a second call of it waits.
        slow_steps: stores the deferred begins of the steps that take long.
    """

    # These four send through the calls themselves, so `Client` makes and sets them afterwards.
    client: Client
    leases: ClientLeases
    run_edits: Callable[[], RunEdits]
    workflows: Any
    """The client's `WorkflowStore`, whose module imports this one."""

    request_bases: Any = None
    """The `Bases` of recorded requests, whose module imports this one."""
    is_tracing = False

    def __init__(
        self,
        endpoints: Endpoints,
        *,
        timeout_s: float,
        runtime: Environment,
        token: Token | None,
        actor: str,
        versions: SchemaVersionCache,
        trackers: ReadTracker | TaskReadTrackers,
        store_keys: StoreKeys,
        secret_sources: Sequence[SecretSource],
        redacts: bool,
        has_previews: bool,
        records_requests: bool,
    ) -> None:
        super().__init__(endpoints, timeout_s=timeout_s, runtime=runtime, token=token)
        self.actor = actor
        self.versions = versions
        self.trackers = trackers
        self.store_keys = store_keys
        self.guard: Guard | None = None
        if secret_sources or redacts:
            self.guard = Guard(secret_sources, kinds=redacts, clock=runtime.clock, timeout_s=self.timeout_s)
            self.before_write = self.guard.request
        self.has_previews = has_previews
        self.records_requests = records_requests
        self.contexts_session = Session()
        self._make_loop_state()

    def _make_loop_state(self) -> None:
        self.running_steps = KeyedLocks()
        self.slow_steps = SharedTimer()
        self.long_waits = SharedTimer()
        self.rate_spacing = RateSpacing()

    @property
    def observing(self) -> ReadTracker:
        """What was read: by this client, or by the current task."""
        return self.trackers.current()

    def trace_of_start(self, given: JSON = None) -> JSON:
        """Return the trace to store with a run. A client without tracing only passes on the one that it was given."""
        return given

    def outgoing(self, agent: str, mutations: Sequence[Mutation]) -> Sequence[Mutation]:
        """Return mutations as they are sent: with the schema versions of this program, and without secrets."""
        mutations = self.versions.stamped(agent, mutations)
        return mutations if self.guard is None else self.guard.mutations(mutations)

    def redacted(self, agent: str, text: bytes, *, is_model: bool = False) -> bytes:
        """Return the JSON text of a state as `outgoing` would store it, to compare it with a stored one."""
        if self.guard is None:
            return text
        has_types = is_model or self.versions.known.of_agent(agent) is not None
        return self.guard.redaction.json(text, keep_types=has_types)

    def saw_event(self, event: Event) -> None:
        """Count an event that a watch yields as read."""
        super().saw_event(event)
        if isinstance(event, ContextEvent):
            self.contexts_session.saw(event.revision)
        _observe(self.observing, event)

    def _leave_loop(self) -> None:
        super()._leave_loop()
        self._make_loop_state()


def calls_of(client: Client) -> ClientCalls:
    """Return the calls of a client, for the parts of this library that a program hands its client to."""
    return client._calls  # noqa: SLF001 - programs must not see it as an attribute


def _observe(observing: ReadTracker, event: Event) -> None:
    """Record the logs of an event as read."""
    match event:
        case MutationEvent():
            observing.record_read(event.agent, event.branch, event.mutation.seq, event.mutation.hash)
        case CheckpointEvent():
            observing.record_read(event.agent, event.branch, event.checkpoint.seq, event.checkpoint.hash)
        case DeletedEvent():
            observing.remove_log(event.agent)
        case BranchDeletedEvent():
            observing.remove_log(event.agent, event.branch)
        case _:
            pass
