"""The client of a cluster: `connect` and `Client`."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Literal, Self

from tallystick import _connect_options as options
from tallystick._agent_list import list_agents, list_leases, list_namespaces
from tallystick._event_methods import EventMethods
from tallystick._folder.files import folder_from
from tallystick._members import Members
from tallystick._model.events import ForkedEvent
from tallystick._model.json import check_text
from tallystick._model.listings import AgentInfo, LeaseInfo, NamedState
from tallystick._model.log import MAIN, Consistency, Revision
from tallystick._model.status import EndpointStatus, NodeStatus
from tallystick._node_status import read_any_status, read_status, read_statuses
from tallystick._overview_methods import OverviewMethods
from tallystick._question_methods import QuestionMethods
from tallystick._rpc.calls import Calls
from tallystick._rpc.endpoint import DEFAULT_ENDPOINTS
from tallystick._rpc.environment import Environment, SystemEnvironment
from tallystick._rpc.paged_read import PagedRead
from tallystick._rpc.tls import TLS
from tallystick._shield import shield
from tallystick._store_keys import store_keys_of
from tallystick.access import Access
from tallystick.agents.agent import Agent
from tallystick.agents.parts import Parts
from tallystick.agents.state_list import list_states
from tallystick.branches import fork_team
from tallystick.contexts.client_methods import ContextMethods
from tallystick.contexts.registry import Contexts
from tallystick.contexts.writer_ids import WriterIdClient
from tallystick.leases.renewals import Renewals
from tallystick.payloads.payloads import Payloads
from tallystick.retention import Retention
from tallystick.runs.questions import Questions
from tallystick.schemas.known_schemas import KnownSchemas, SchemaKnowledge
from tallystick.schemas.registry import Schemas
from tallystick.schemas.version_cache import SchemaVersionCache
from tallystick.secrets.client_secrets import Secrets
from tallystick.secrets.sources import SecretSource
from tallystick.secrets.subject_keys import SubjectKeys
from tallystick.teams.team import Team
from tallystick.teams.transaction import TeamTransaction
from tallystick.v1 import branch_pb2

DEFAULT_NAMESPACE: Final = "default"
DEFAULT_TIMEOUT_S: Final = 10.0
STATUS_TIMEOUT_S: Final = 2.0


def connect(
    endpoints: str | Path | Sequence[str] | None = None,
    *,
    namespace: str | None = None,
    tls: TLS | None = None,
    token: str | Path | Callable[[], str] | None = None,
    consistency: Consistency = Consistency.LINEARIZABLE,
    timeout_s: float = DEFAULT_TIMEOUT_S,
    actor: str = "",
    data_folder: str | Path | None = None,
    pinned: bool = False,
    schemas: Iterable[SchemaKnowledge] = (),
    observe: bool | Literal["task"] = True,
    tracing: bool = False,
    store_key: str | bytes | None = None,
    store_old_key: str | bytes | None = None,
    secrets: Iterable[SecretSource | SubjectKeys] = (),
    redact: bool = False,
) -> Client:
    """Create a client of one namespace. It connects with its first call.

    Example:
        client = tallystick.connect("./agents")  # a store in this folder; no server is needed

    Args:
        endpoints: a folder of this machine, as a `Path` or as text that begins with `/`, `./`, `../` or `~/`; or
            addresses `host:port`, in a list or separated by commas; one is enough to find the leader. None: those of
            the variable `TALLYSTICK_ENDPOINTS`, or else of `tallystick dev`, as for the command line.
        namespace: the namespace of the agents and contexts. None: "default"; without `endpoints`, that of the variable
            `TALLYSTICK_NAMESPACE`, if it is set.
        tls: the certificates; None: plaintext connections.
        token: a token or JWT as text, the `Path` of a file with one, or a function that returns one. Needs `tls`, and
            implies `pinned`. A file is read again when it changes; a function, on a thread, when its token is refused.
        consistency: the default consistency of reads.
        timeout_s: the default time limit of a call, retries included.
        actor: the name of the writer, stored with each mutation.
        data_folder: the folder for local copies of contexts; None: in memory.
        pinned: use only these endpoints, not the ones that nodes report; for inspecting a single node.
        schemas: upcasters, and the schema versions that this program supports without one (`tallystick.schemas`).
        observe: record in each mutation which logs and contexts this client has read. `"task"`: those that the current
            task has read, or the current thread with `tallystick.sync`, for requests that share a client.
        tracing: give calls within an OpenTelemetry span their own spans, which nodes continue. Needs the extra `otel`.
        store_key: encrypts outboxes, local copies of contexts and a store in a folder: 32 bytes, also in Base64 or hex.
            Plain ones are converted when they are opened. None: that of `TALLYSTICK_STORE_KEY`, if set; "plain": none.
        store_old_key: stores that have this key get `store_key` instead. None: that of `TALLYSTICK_STORE_OLD_KEY`.
        secrets: the sources for `Client.secrets` (`tallystick.secrets`). Resolved values are stored as references.
        redact: store Tallystick tokens, PEM private keys and AWS key ids as `{"$redacted": "<kind>"}`.

    Raises:
        Invalid: an endpoint is not a valid address, the timeout is not above 0, or the upcasters have a gap.
    """
    if endpoints is None:
        endpoints = os.environ.get("TALLYSTICK_ENDPOINTS") or DEFAULT_ENDPOINTS
        namespace = namespace or os.environ.get("TALLYSTICK_NAMESPACE")
    folder = folder_from(endpoints)
    return Client(
        options.addresses_of(endpoints) if folder is None else [str(folder)],
        namespace=DEFAULT_NAMESPACE if namespace is None else namespace,
        tls=tls,
        token=token,
        consistency=consistency,
        timeout_s=timeout_s,
        actor=actor,
        data_folder=data_folder,
        pinned=pinned,
        schemas=schemas,
        observe=observe,
        folder=folder,
        tracing=tracing,
        store_key=store_key,
        store_old_key=store_old_key,
        secrets=secrets,
        redact=redact,
    )


class Client(ContextMethods, EventMethods, OverviewMethods, QuestionMethods):
    """Client of one namespace of a cluster. Created by `connect`; use it with `async with`, or call `close`."""

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        namespace: str,
        tls: TLS | None,
        consistency: Consistency,
        timeout_s: float,
        actor: str,
        data_folder: str | Path | None = None,
        outside: Environment | None = None,
        pinned: bool = False,
        schemas: Iterable[SchemaKnowledge] = (),
        observe: bool | Literal["task"] = True,
        folder: Path | None = None,
        tracing: bool = False,
        token: str | Path | Callable[[], str] | None = None,
        store_key: str | bytes | None = None,
        store_old_key: str | bytes | None = None,
        secrets: Iterable[SecretSource | SubjectKeys] = (),
        redact: bool = False,
    ) -> None:
        check_text(namespace=namespace, actor=actor)
        bearer = options.token_of(token, tls, folder)
        keys, entries = store_keys_of(store_key, store_old_key), options.secret_entries(secrets)
        machine = outside or SystemEnvironment()
        pool = options.endpoints_of(addresses, tls, bearer, folder, machine, pinned=pinned, keys=keys)
        versions = SchemaVersionCache(KnownSchemas(schemas))
        calls = options.traced_calls() if tracing else Calls
        observing = options.trackers(observe)
        self._calls = calls(
            pool, timeout_s=timeout_s, outside=machine, versions=versions, observing=observing, token=bearer
        )
        self._calls.store_keys, self._calls.guard = keys, options.guard_of(entries, self._calls, redact=redact)
        self._secrets = Secrets(self._calls, entries)
        self._calls.renewals = Renewals(self._calls)
        if folder is not None:
            from tallystick._folder.holders import HolderLocks

            self._calls.holders = HolderLocks(folder)
        self._members = Members(self._calls)
        self._payloads = Payloads(self._calls, namespace=namespace, actor=actor, consistency=consistency)
        self._contexts = Contexts(self._calls, namespace=namespace, actor=actor, consistency=consistency)
        self._namespace = namespace
        self._consistency = consistency
        self._actor = actor
        self._questions = Questions(self._calls, namespace, self.agent)
        self._writers = WriterIdClient(self._calls, namespace=namespace, actor=actor)
        self._data_folder = Path(data_folder) if data_folder is not None else None

    def __repr__(self) -> str:
        return f"Client({','.join(self.endpoints)!r}, namespace={self._namespace!r})"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    @property
    def namespace(self) -> str:
        """The namespace of the agents and contexts."""
        return self._namespace

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The known endpoints: the given ones, then those learned from nodes."""
        return tuple(endpoint.address for endpoint in self._calls.endpoints.all())

    @property
    def session(self) -> tuple[Revision, ...]:
        """The highest revision of each group that this client has written or read."""
        return self._calls.session.revisions()

    def join_session(self, *revisions: Revision) -> None:
        """Make later session reads include these revisions, for example those of another client's writes."""
        for revision in revisions:
            self._calls.session.saw(revision)

    @property
    def outside(self) -> Environment:
        """The clock, randomness, keys and channels that the client uses."""
        return self._calls.outside

    @property
    def runtime(self) -> Environment:
        """The same as `outside`."""
        return self._calls.outside

    @property
    def members(self) -> Members:
        """The members of the cluster: list and change them."""
        return self._members

    @property
    def access(self) -> Access:
        """The access rules of the cluster, and the identity of this client."""
        return Access(self._calls)

    @property
    def schemas(self) -> Schemas:
        """The JSON Schemas of events and states: register and read them, and migrate older states."""
        return Schemas(self._calls, namespace=self._namespace, actor=self._actor, consistency=self._consistency)

    @property
    def retention(self) -> Retention:
        """The retention policy of the namespace."""
        return Retention(self._calls, namespace=self._namespace, actor=self._actor, consistency=self._consistency)

    @property
    def payloads(self) -> Payloads:
        """Values of any size, stored once as bytes and referenced from agents' states."""
        return self._payloads

    @property
    def secrets(self) -> Secrets:
        """References to secrets: resolve them from the sources that `connect` was given."""
        return self._secrets

    def agent(self, name: str, *, branch: str = MAIN) -> Agent:
        """Return the agent of this name on a branch. It need not exist; nothing is sent."""
        return Agent(
            self._calls,
            namespace=self._namespace,
            name=name,
            actor=self._actor,
            consistency=self._consistency,
            branch=branch,
        )

    async def fork_team(
        self,
        prefix: str,
        branch: str,
        revision: Revision | None = None,
        *,
        source_branch: str = MAIN,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> tuple[ForkedEvent, ...]:
        """Create a branch of every agent with this name prefix, all at one revision: all branches or none.

        Example:
            for forked in await client.fork_team("crew/", "what-if", snapshot.revision):
                agent = client.agent(forked.agent, branch=forked.branch)

        Args:
            prefix: prefix of agent names; "" for all agents of the namespace.
            branch: the name of the new branches.
            revision: the revision to branch from; agents created later are left out; None: the current one.
            source_branch: the branch to fork; agents without it are left out.

        Returns:
            The new branches, ordered by agent name.

        Raises:
            AlreadyExists: one of the agents already has a branch of that name.
            NotFound: no agent matched.
            QuotaExceeded: more than 1,000 agents, or one of them has too many branches.
        """
        check_text(prefix=prefix, branch=branch, source_branch=source_branch)
        request = branch_pb2.ForkTeamRequest(
            namespace=self._namespace,
            prefix=prefix,
            source_branch=source_branch,
            branch=branch,
            idempotency_key=self._calls.key(idempotency_key),
            actor=self._actor,
        )
        return await fork_team(self._calls, request, revision, timeout_s)

    def transaction(self, *, idempotency_key: str | None = None, timeout_s: float | None = None) -> TeamTransaction:
        """Append to several agents atomically: `async with client.transaction() as team: ...`.

        The appends are collected in the block and sent at its end; if the block raises, nothing is sent.

        Example:
            async with client.transaction() as team:
                team.agent("alice", expected_seq=seen.seq).append(ops.increment("/balance", -5))
                team.agent("bob").append(ops.increment("/balance", 5))

        Args:
            idempotency_key: at most 64 bytes; made by the client if None. It is stored in the log of the first agent.

        Raises, when the block ends:
            Refused: nothing was applied; the metadata name the `agent` and `branch` that caused it.
                Conflict: a log does not end at its `expected_seq`.
                StaleOwner: another client holds a lease of an agent, or the given epoch is not the current one.
                Invalid: an operation does not fit a state, or a limit is exceeded.
                QuotaExceeded: the states of these agents are too large together.
        """
        return TeamTransaction(
            self._calls,
            namespace=self._namespace,
            actor=self._actor,
            idempotency_key=idempotency_key,
            timeout_s=timeout_s,
        )

    def team(self, prefix: str = "", *, branch: str = MAIN) -> Team:
        """Return the agents with this name prefix as a team, to checkpoint, read and roll back together.

        Args:
            prefix: "" for all agents of the namespace.
            branch: the branch of each agent; agents without it are left out.
        """
        check_text(prefix=prefix, branch=branch)
        return Team(
            self._calls,
            namespace=self._namespace,
            prefix=prefix,
            branch=branch,
            actor=self._actor,
            consistency=self._consistency,
        )

    def agents(
        self,
        *,
        prefix: str = "",
        after: str = "",
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[AgentInfo, None]:
        """Yield the agents with this name prefix that sort after `after`, by name. `timeout_s` limits each page."""
        return list_agents(self._calls, self._namespace, prefix, consistency or self._consistency, timeout_s, after)

    def states(
        self,
        *,
        prefix: str = "",
        after: str = "",
        limit: int | None = None,
        path: str = "",
        paths: Iterable[str] | None = None,
        last: int | None = None,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[NamedState, None]:
        """Yield the same agents as `agents`, at most `limit`, with their newest states. Each is read at its own time.

        Example:
            titles = {each.name: each.state async for each in client.states(prefix="chat/", path="/title")}

        Args:
            path, paths, last: the parts of each state, as in `Agent.read`. Agents that have none of them are left out.
        """
        read = PagedRead(self._calls, consistency or self._consistency, timeout_s)
        return list_states(read, self._namespace, prefix, after, Parts(path, paths, last), limit)

    def namespaces(
        self, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> AsyncGenerator[str, None]:
        """Yield the namespaces of the cluster that have agents or contexts, ordered by name."""
        return list_namespaces(self._calls, consistency or self._consistency, timeout_s)

    def leases(
        self, *, prefix: str = "", consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> AsyncGenerator[LeaseInfo, None]:
        """Yield the leases of agents with this name prefix, ended ones included. `timeout_s` limits each page."""
        return list_leases(PagedRead(self._calls, consistency or self._consistency, timeout_s), self._namespace, prefix)

    async def status(self, endpoint: str | None = None, *, timeout_s: float | None = None) -> NodeStatus:
        """Return the status of the node at an endpoint; None: of any node that answers.

        Raises:
            Unavailable: the node does not answer.
        """
        if endpoint is None:
            return await read_any_status(self._calls, timeout_s)
        return await read_status(self._calls, endpoint, timeout_s or STATUS_TIMEOUT_S)

    async def statuses(self, *, timeout_s: float = STATUS_TIMEOUT_S) -> tuple[EndpointStatus, ...]:
        """Return the status of each known endpoint and each member; a node that does not answer has an `error`."""
        return await read_statuses(self._calls, timeout_s)

    async def close(self) -> None:
        """Close all connections. Calls in progress fail: reads with `Unavailable`, writes with `Undecided`.

        Before that, it waits up to 1 s for clean-up requests of cancelled calls, such as the release of a lease. If
        the caller is cancelled, closing finishes in the background.
        """
        self._calls.use_loop()
        await shield(self._close())

    async def _close(self) -> None:
        await self._calls.background.close()
        self._calls.closed = True
        await self._calls.endpoints.close()
        if self._calls.guard is not None:
            self._calls.guard.fetcher.close()
        if self._calls.holders is not None:
            self._calls.holders.close()
