"""The client of a cluster, which `connect` creates."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from functools import cached_property
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, Self

from tallystick._client_state.calls import ClientCalls
from tallystick._client_state.paged_read import PagedRead
from tallystick._cluster.listings import list_agents, list_leases, list_namespaces, list_newest_agents
from tallystick._cluster.members import Members
from tallystick._cluster.status import read_any_status, read_status, read_statuses
from tallystick._common.encryption.store_keys import StoreKeys, store_keys_of
from tallystick._common.extras import install_advice
from tallystick._common.shield import shield
from tallystick._connection.endpoint import Endpoint, Endpoints
from tallystick._connection.environment import Environment, SystemEnvironment
from tallystick._connection.tls import TLS, Certificates
from tallystick._connection.token import Token, TokenLike
from tallystick._connection.watch import watch
from tallystick._model.causality import Changes, Comparison, LogPoint, Observed
from tallystick._model.events import Event, ForkedEvent
from tallystick._model.json import JSONLike, check_text, key_text
from tallystick._model.limit import Limit, PermitInfo
from tallystick._model.listings import AgentInfo, ContextInfo, LeaseInfo, NamedState
from tallystick._model.log import MAIN, Consistency, Revision
from tallystick._model.overview import Activity, Overview
from tallystick._model.status import EndpointStatus, NodeStatus
from tallystick.access import Access
from tallystick.agents.agent import Agent
from tallystick.agents.overview import read_overview
from tallystick.agents.reads import Parts, list_states
from tallystick.agents.workflow_agent import workflow_log
from tallystick.causality.queries import changed, compare, watch_changed
from tallystick.causality.read_tracker import ReadTracker, TaskReadTrackers
from tallystick.contexts.node_records import Verified
from tallystick.contexts.registry import Contexts
from tallystick.errors import Invalid
from tallystick.history.branches import fork_team
from tallystick.leases.lease import DEFAULT_TTL_S, ClientLeases, Lease
from tallystick.leases.renewals import Renewals
from tallystick.leases.write_epoch import WriteEpoch
from tallystick.payloads.payloads import Payloads
from tallystick.retention import Retention
from tallystick.runs.lifecycle import check_no_plain_run
from tallystick.runs.questions import Question, Questions
from tallystick.schemas.known_schemas import KnownSchemas, SchemaKnowledge
from tallystick.schemas.registry import Schemas
from tallystick.schemas.version_cache import SchemaVersionCache
from tallystick.secrets.client_secrets import Secrets
from tallystick.secrets.sources import SecretSource
from tallystick.secrets.subject_keys import SubjectKeys
from tallystick.teams.team import Team
from tallystick.teams.transaction import TeamTransaction
from tallystick.v1 import branch_pb2, common_pb2, context_pb2, state_pb2
from tallystick.workflows.check import CHECK_LIMIT_S, Checker
from tallystick.workflows.decorator import Workflow, stored_call
from tallystick.workflows.execution import Blocking
from tallystick.workflows.store import WorkflowStore, start_request
from tallystick.workflows.values import RunCheck, RunInfo, ScheduleInfo, WorkerInfo
from tallystick.workflows.worker import CONCURRENCY, GRACE_S, Worker, run_here

if TYPE_CHECKING:
    from tallystick._connection.folder.early_start import EarlyStart
    from tallystick._connection.folder.holders import HolderLocks
    from tallystick._model.cursor import Cursor
    from tallystick.contexts.context import Context
    from tallystick.contexts.run_edits import RunEdits
    from tallystick.contexts.stored_context import StoredContext
    from tallystick.contexts.writer_ids import WriterIdClient


STATUS_TIMEOUT_S: Final = 2.0


class Client:
    """A client for one namespace of a store. `connect` creates it. Use it with `async with`, or call `close`."""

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
        previews: bool = False,
        record_requests: bool = True,
        early: EarlyStart | None = None,
    ) -> None:
        check_text(namespace=namespace, actor=actor)
        bearer = _token_of(token, tls, folder)
        keys, entries = store_keys_of(store_key, store_old_key), _secret_entries(secrets)
        runtime = outside or SystemEnvironment()
        pool = _endpoints_of(addresses, tls, bearer, folder, runtime, pinned=pinned, keys=keys, early=early)
        calls = (_traced_calls() if tracing else ClientCalls)(
            pool,
            timeout_s=timeout_s,
            runtime=runtime,
            token=bearer,
            actor=actor,
            versions=SchemaVersionCache(KnownSchemas(schemas)),
            trackers=_trackers(observe),
            store_keys=keys,
            secret_sources=[each for each in entries if isinstance(each, SecretSource)],
            redacts=redact,
            has_previews=previews,
            records_requests=record_requests,
        )
        self._secret_entries = entries
        self._namespace = namespace
        self._consistency = consistency
        self._actor = actor
        self._data_folder = Path(data_folder) if data_folder is not None else None
        self._use(calls, None if folder is None else _holder_locks(folder))

    def _use(self, calls: ClientCalls, holders: HolderLocks | None) -> None:
        """Make the parts that send through `calls`."""
        namespace, actor, consistency = self._namespace, self._actor, self._consistency
        self._calls = calls
        calls.client, calls.leases = self, ClientLeases(calls, Renewals(calls), holders)
        self._secrets = Secrets(calls, self._secret_entries, calls.guard)
        self._members = Members(self._calls)
        self._payloads = Payloads(self._calls, namespace=namespace, actor=actor, consistency=consistency)
        self._contexts = Contexts(self._calls, namespace=namespace, actor=actor, consistency=consistency)
        calls.run_edits = lambda: self._run_edits
        self._questions = Questions(self._calls, namespace, self.agent)
        self._workflows = self._calls.workflows = WorkflowStore(self._calls, namespace, actor)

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
    def runtime(self) -> Environment:
        """The clock, randomness, keys and channels that the client uses. Simulations replace them."""
        return self._calls.runtime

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

    # Agents and teams

    def agent(self, name: str, *, branch: str = MAIN) -> Agent:
        """Return the agent with this name, through which you read and write its state and run functions.

        This call sends nothing, and the agent doesn't have to exist: its first write creates it.

        Example:
            agent = client.agent("chat/ann")
            await agent.update({"language": "en"})

        Args:
            name: Up to 200 characters from `A-Z a-z 0-9 . _ : / @ -`. `quote` makes a valid name from any text. Give
                related agents a common prefix, such as `chat/`, so that you can list and watch them together.
            branch: The branch of the agent's log. `Agent.fork` creates further branches.
        """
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
        newest_first: bool = False,
        before: Revision | None = None,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[AgentInfo]:
        """Yield the agents with this name prefix that sort after `after`, by name. `timeout_s` limits each page.

        Example:
            last_chat = await anext(client.agents(prefix="chat/ann/", newest_first=True), None)

        Args:
            newest_first: begin with the agent that was written last. A node looks at all agents with the prefix for
                each page. An agent that is written during the listing moves to the front, so it may be left out.
            before: with `newest_first`, continue behind the agent that has this `revision`.

        Raises:
            Invalid: `after` is given with `newest_first`, or `before` without it.
        """
        if after if newest_first else before is not None:
            raise Invalid("with newest_first use before, and without it use after", metadata={"field": "newest_first"})
        if newest_first:
            return list_newest_agents(self._paged(consistency, timeout_s), self._namespace, prefix, before)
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
    ) -> AsyncGenerator[NamedState]:
        """Yield the same agents as `agents`, at most `limit`, with their newest states. Each is read at its own time.

        Example:
            titles = {each.name: each.state async for each in client.states(prefix="chat/", path="/title")}

        Args:
            path, paths, last: the parts of each state, as in `Agent.read`. Agents that have none of them are left out.
        """
        read = self._paged(consistency, timeout_s)
        return list_states(read, self._namespace, prefix, after, Parts(path, paths, last), limit)

    def namespaces(
        self, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> AsyncGenerator[str]:
        """Yield the namespaces of the cluster that have agents or contexts, ordered by name."""
        return list_namespaces(self._calls, consistency or self._consistency, timeout_s)

    def leases(
        self, *, prefix: str = "", consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> AsyncGenerator[LeaseInfo]:
        """Yield the leases of agents with this name prefix, ended ones included. `timeout_s` limits each page."""
        return list_leases(self._paged(consistency, timeout_s), self._namespace, prefix)

    async def overview(
        self,
        *,
        state: Activity | str | None = None,
        prefix: str = "",
        after: str = "",
        limit: int = 100,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> Overview:
        """Count the agents that are working, waiting for a person, idle and stopped, and return a page of them.

        Agents that hold a lease or have a question are included even before their first write. A node looks at all
        agents for the first call, and later only at those that have changed, so polling is cheap.

        Example:
            overview = await client.overview(state="waiting")
            print(overview.counts[Activity.WORKING], "work; waiting:", [agent.name for agent in overview.agents])

        Args:
            state: list only agents with this `Activity`. All are counted.
            prefix: count and list only names with this prefix.
            after: list only names that sort after this one: `next_after` of the previous page.
            limit: maximum number of agents in the page, up to 1000.

        Raises:
            Invalid: an argument is not valid.
        """
        return await read_overview(self._paged(consistency, timeout_s), self._namespace, state, prefix, after, limit)

    # Events and causality

    def watch(
        self,
        *,
        agent: str | None = None,
        prefix: str | None = None,
        after: Revision | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[Event]:
        """Follow the changes of agents as they happen, and yield each committed event once and in order.

        If a node fails, the watch continues at another node without losing an event. It also leaves a node that is cut
        off from the leader within 8 seconds, if it can reach a better one. To continue after a restart of your program,
        keep the `revision` of the last event that you handled, and pass it as `after`.

        The events of an agent come from all of its branches, and each event names its branch. With access control,
        events of agents and contexts that this client may not read are left out.

        Example:
            snapshot = await client.agent("support").rehydrate()
            async for event in client.watch(agent="support", after=snapshot.revision):
                if isinstance(event, tallystick.MutationEvent):
                    print(event.mutation.seq, event.mutation.operations)

        Args:
            agent: Watch only the agent with this name. You can't combine it with `prefix`.
            prefix: Watch only the agents whose names begin with this. Without `agent` and `prefix`, the watch covers
                all agents, and also yields the namespace's events: `ContextEvent`, `TeamCheckpointEvent`,
                `TeamCheckpointDeletedEvent`, `SchemaEvent` and `RetentionEvent`.
            after: Begin after this revision. By default, the watch begins when you start to iterate over it.
            timeout_s: How many seconds to keep trying while no node can be reached. By default, there is no limit.

        Raises:
            Compacted: The events after the revision are no longer kept, or the cluster has since been restored or
                created again. Read the state again, and watch from the revision of that read.
        """
        check_text(agent=agent, prefix=prefix)
        if agent is not None and prefix is not None:
            raise Invalid("give either an agent or a prefix", metadata={"field": "filter"})
        request = state_pb2.WatchRequest(namespace=self._namespace)
        if agent is not None:
            request.agent = agent
        elif prefix:
            request.agent_prefix = prefix
        return watch(self._calls, request, after, timeout_s)

    @property
    def observed(self) -> Observed:
        """The logs and contexts that this client has read, by reads, watches and open contexts."""
        return self._calls.observing.all()

    def observe(self, observed: Observed) -> None:
        """Record reads made elsewhere, for example those that another program sent with `Observed.to_json`.

        Example:
            client.observe(Observed.from_json(message["observed"]))
        """
        self._calls.observing.add(observed)

    async def compare(
        self,
        a: LogPoint | str,
        b: LogPoint | str,
        *,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> Comparison:
        """Return whether mutation `a` happened before `b`, after it, or concurrently, and the evidence.

        A mutation happens after all earlier ones of its log, and after everything that its writer had read, as far as
        clients recorded their reads.

        Example:
            if (await client.compare("planner@12", "worker@7")).relation is CausalRelation.CONCURRENT: ...

        Args:
            a: a point of a log, or its text in the form that `LogPoint.parse` accepts.
            b: likewise.

        Raises:
            NotFound: the agent or the mutation does not exist.
            Compacted: retention has removed the mutation.
        """
        points = [LogPoint.parse(each) if isinstance(each, str) else each for each in (a, b)]
        return await compare(
            self._calls, self._namespace, points[0], points[1], consistency or self._consistency, timeout_s
        )

    async def changed(
        self,
        observed: Observed | None = None,
        *,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> Changes:
        """Return which of the observed logs and contexts have changed since they were read.

        Example:
            if await client.changed(checkpoint.observed): ...  # think again

        Args:
            observed: the reads to check; None: all reads of this client.
        """
        what = observed if observed is not None else self.observed
        return await changed(self._calls, self._namespace, what, consistency or self._consistency, timeout_s)

    def watch_changed(
        self, observed: Observed | None = None, *, timeout_s: float | None = None
    ) -> AsyncGenerator[Changes]:
        """Yield the result of `changed` at once, and again after each further change of the observed logs and contexts.

        Args:
            observed: at most 64 logs and 16 contexts; None: all that this client has read until now.
            timeout_s: how long to retry without reaching any node; None: without limit.
        """
        what = observed if observed is not None else self.observed
        return watch_changed(self._calls, self._namespace, what, timeout_s)

    # Questions to people

    def questions(
        self,
        *,
        agent: str | None = None,
        prefix: str = "",
        follow: bool = False,
        limit: int | None = None,
        holds: bool = False,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[Question]:
        """Yield the open questions of agents to people (`Agent.ask`), oldest first.

        Args:
            agent: only those of this agent.
            prefix: only those of the agents whose names begin with it.
            follow: do not end, but yield each new question as it is asked. After a long interruption, open ones come
                once more.
            limit: read only the questions that were stored first, at most this many. Not with `follow`.
            holds: also yield a question for each held run. Its id is the `hold` that `RunHandle.resolve` takes.
            timeout_s: limits each call to the nodes.

        Raises:
            Invalid: `limit` is below 1, or is given with `follow`.
        """
        if limit is not None and (follow or limit < 1):
            raise Invalid("limit must be at least 1, and cannot be used with follow", metadata={"field": "limit"})
        check_text(prefix=prefix)
        if follow:
            return self._questions.follow(agent, timeout_s, prefix, holds=holds)
        return self._questions.open(agent, timeout_s, limit, prefix, holds=holds)

    async def answer(
        self,
        id: Question | str,  # noqa: A002 - as LangGraph, MCP and others call it
        value: object,
        *,
        agent: str | None = None,
        tag: str | None = None,
        cause: str = "",
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> None:
        """Answer a question that an agent has asked with `Agent.ask`, so that its run continues.

        Each question can be answered only once. `questions` lists the open ones.

        Example:
            async for question in client.questions():
                await client.answer(question, input(question.value) == "yes")

        Args:
            id: The `Question`, to answer exactly that one, or its id. An id without a `tag` answers only the first
                question that has had it: among those of `agent`, or of all agents if you name none.
            value: `True` or `False`, or a JSON value that fits `Question.response_schema`.
            agent: The name of the agent that asks. You need it only if several agents use this id.
            tag: The `Question.tag` of the question that the person has seen.
            cause: Why you gave this answer. This text is stored with the answer.
            idempotency_key: To repeat a call that has raised `Undecided`, pass the key from that error's `metadata`.
                The repeated call succeeds if the question has your answer, and never answers a later question that
                has the same id.

        Raises:
            NotFound: There is no such question, or it has ended.
            Conflict: The question has already been answered (`QUESTION_ANSWERED`), or an earlier one has had its id
                and there is no tag (`QUESTION_NEEDS_TAG`).
            Invalid: The answer doesn't fit the question, or the key doesn't come from an `Undecided` of this call.
        """
        if isinstance(id, Question):
            question_id, agent, tags = id.id, agent or id.agent, [tag, id.tag]
        else:
            question_id, tags = key_text(id) or "", [tag]
        await self._questions.answer(question_id, value, agent, timeout_s, cause, idempotency_key, tags=tags)

    async def withdraw(self, id: str, *, agent: str, idempotency_key: str | None = None) -> None:  # noqa: A002
        """End a question of an agent without an answer. A call that waits for it raises `NotFound`.

        Args:
            idempotency_key: if a call with this key has ended a question of this id, return and keep a later one.

        Raises:
            NotFound: there is no such question.
        """
        await self._questions.withdraw_one(agent, key_text(id) or "", idempotency_key)

    # Workflows

    def worker(
        self,
        *workflows: Workflow[Any],
        concurrency: int = CONCURRENCY,
        prefix: str = "",
        ttl_s: float = DEFAULT_TTL_S,
        grace_s: float = GRACE_S,
        version: str = "",
    ) -> Worker:
        """Execute the runs of these workflows for as long as an `async with` block lasts.

        Workers in any number of processes share the runs, and they take over the runs of a worker that has died. When
        the block ends, the worker lets the steps in progress finish and hands its runs back for others to continue.

        Example:
            async with client.worker(turn, remind, concurrency=20) as worker:
                await worker.wait()  # Keep working until this task is cancelled.

        Args:
            workflows: The functions to execute, each decorated with `tallystick.workflow`.
            concurrency: How many runs the worker executes at the same time. A run that only waits gives up its place.
            prefix: Take only the runs of agents whose names begin with this. With access control, the worker needs the
                rights `read` and `write` for these agents.
            ttl_s: The duration of the worker's leases in seconds. On a cluster, the runs of a dead worker continue
                after this time.
            grace_s: How many seconds the end of the block waits for the steps in progress.
            version: A label for this code, such as its commit. Each run that the worker executes records it in
                `RunInfo.versions`, which costs that run one commit. It doesn't decide which runs the worker takes.

        Raises:
            Invalid: A workflow is of the wrong kind for this client. The asyncio client runs coroutine functions, and
                the blocking client runs plain functions.
        """
        return Worker(
            self._workflows,
            workflow_log,
            workflows,
            blocking=None,
            concurrency=concurrency,
            prefix=prefix,
            ttl_s=ttl_s,
            grace_s=grace_s,
            version=version,
        )

    def runs(
        self,
        *,
        status: str | Iterable[str] | None = None,
        workflow: Workflow[Any] | str = "",
        prefix: str = "",
        agent: str = "",
        since: datetime | timedelta | None = None,
        until: datetime | timedelta | None = None,
        tags: Mapping[str, str] | None = None,
        errors: bool = False,
        values: bool = False,
    ) -> AsyncGenerator[RunInfo]:
        """Yield the runs of workflows, the newest first.

        Example:
            async for run in client.runs(status="failed", since=timedelta(hours=1)):
                await client.agent(run.agent).get_run(run.id).retry()

        Args:
            status: one or several of "queued", "running", "waiting", "done", "failed" and "cancelled". "held" selects
                the waiting runs that need `RunHandle.resolve`.
            prefix, agent: only those of the agents whose names begin with this, or of the agent with this name.
            since, until: only the runs that ended in this period, and the open runs that were created in it. A
                `timedelta` counts back from now. The period includes `since` and excludes `until`.
            tags: only the runs that have all of these, as in `{"customer": "acme"}`.
            errors: also read `RunInfo.error` for the runs that have failed.
            values: also read the `arguments` of each run, and its `result` or `error`.
        """
        name = workflow if isinstance(workflow, str) else workflow.name
        return self._workflows.runs(prefix, agent, name, status, since, until, errors=errors, tags=tags, values=values)

    async def check_runs(
        self,
        *workflows: Workflow[Any],
        prefix: str = "",
        ignore: Collection[str] = (),
        limit_s: float = CHECK_LIMIT_S,
        progress: Callable[[int, int], object] | None = None,
    ) -> list[RunCheck]:
        """Replay each open run with new code, and report whether a worker with that code would hold it.

        The check calls no step, takes no lease and writes nothing, so it needs only the right `read`. The code outside
        steps does run. Each replay follows a worker's rule, and stops where the run would do something new. So it
        doesn't look into an unfinished step, tool or graph, which `RunCheck.unchecked` names.

        Example:
            for run in await client.check_runs(refund, remind):
                assert run.is_safe, str(run)

        Args:
            workflows: The new code. A run whose workflow is not among them is reported as a problem.
            prefix: Check only the runs of agents whose names begin with this.
            ignore: The names of workflows whose runs are skipped, for example because another program executes them.
            limit_s: How many seconds the code of a run may take between two of its calls.
            progress: Is called after each run with the number of checked runs and the number of all. It must not block.

        Raises:
            Invalid: A workflow is of the wrong kind for this client, as for `worker`.
            Unavailable: The program declares a limit or a budget, and a node is too old for that (`BEHIND`). With only
                the right `read`, the check can miss such a node.
        """
        return await Checker(
            self._workflows,
            workflow_log,
            workflows,
            None,
            prefix=prefix,
            ignore=ignore,
            limit_s=limit_s,
            progress=progress,
        ).check_all()

    async def workers(self) -> list[WorkerInfo]:
        """Return the live workers of this namespace, ordered by name.

        A worker leaves the list as soon as its process ends, or about 30 seconds after its machine has gone silent.

        Example:
            for worker in await client.workers():
                print(worker.name, worker.workflows, worker.running)

        Raises:
            Unavailable: `BEHIND`, a node is older than 0.4.0.
        """
        return await self._workflows.workers()

    def schedules(self, *, prefix: str = "") -> AsyncGenerator[ScheduleInfo]:
        """Yield the schedules of the agents whose names begin with `prefix`, ordered by agent and name."""
        return self._workflows.schedules(prefix)

    def permits(self, limit: Limit | str = "", *, prefix: str = "") -> AsyncGenerator[PermitInfo]:
        """Yield the holders and waiters of one limit or of all, in the order of their requests.

        A run waits only once for each limit and key, however many of its calls need a permit.

        Args:
            prefix: Selects the agents whose names begin with it.
        """
        from tallystick.workflows.permits import list_permits

        return list_permits(self._workflows, limit, prefix)

    async def resume_runs(self) -> bool:
        """Let the runs and schedules of a restored store start again, in all namespaces. Return whether they were held.

        A restore holds them back, since they may have finished after the backup was taken. First cancel the runs in
        which a model may have led to an effect since then: it is asked again, so their effect keys may differ.
        """
        return await self._workflows.resume()

    # Shared contexts

    def context(
        self,
        name: str,
        *,
        create: bool = True,
        schema: Mapping[str, JSONLike] | None = None,
        seed: Mapping[str, JSONLike] | bytes | None = None,
        store: str | Path | None = None,
        after: Cursor | None = None,
        ack: Literal["quorum", "local"] = "quorum",
        timeout_s: float | None = None,
    ) -> Context:
        """Open a shared context, which is a document that several agents can edit at the same time.

        Use the result with `async with`. Your edits change a local copy at once, are sent in the background, and merge
        with the edits of others. The local copy belongs to the thread of the client's event loop.

        Opening the context waits for a node. If the local copy is already on disk, it waits for at most 2 seconds, and
        then lets you work offline.

        Example:
            async with client.context("plan") as plan:
                plan.map("tasks")["book a flight"] = "done"
                await plan.flush()  # Wait until a majority of the nodes has the edit.

        Args:
            create: Create the context if it doesn't exist.
            schema: The roots of the document and their types, as for `create_context`. An existing context gets the
                roots that its schema lacks, and other differences are logged as a warning.
            seed: The initial content of a new context, as a dict of roots by name. A dict in it becomes a map, a list
                becomes a list, and a string becomes a text. You can also pass a Yjs update of client id 1.
            store: A file for the local copy, so that unsent edits outlive the process. The default is a file in the
                client's `data_folder`, or memory if the client has no such folder.
            after: A `Cursor`, for example from another agent. Opening waits until the local copy has reached it.
            ack: What the end of the block needs if there is no local store. With "quorum", it raises `Undecided` unless
                a majority of the nodes has the edits. With "local", one node is enough, as in a partition, but the
                edits are lost if that node never comes back.
            timeout_s: The time limit in seconds for opening, and the default for later calls of the context.

        Raises, when it is opened:
            Unavailable: No node has answered in time.
            NotFound: The context doesn't exist and `create` is False, or it was deleted after the local copy was made.
            Conflict: Another process is using the file of the local copy.
        """
        check_text(context=name)
        from tallystick.contexts.open_context import ContextFactory  # imports pycrdt, which few programs need

        opener = ContextFactory(
            self._calls, self._contexts, self._writers, self._namespace, self._actor, self._data_folder
        )
        return opener.context(
            name, create=create, schema=schema, seed=seed, store=store, after=after, ack=ack, timeout_s=timeout_s
        )

    def contexts(
        self, *, prefix: str = "", consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> AsyncGenerator[ContextInfo]:
        """Yield the contexts with this name prefix, ordered by name. `timeout_s` limits the fetch of each page."""
        return self._contexts.list(prefix, consistency, timeout_s)

    async def describe_context(
        self, name: str, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> ContextInfo:
        """Return the name, guid and other stored data of a context, without its content.

        Raises:
            NotFound: the context does not exist.
        """
        return await self._contexts.describe(name, consistency=consistency, timeout_s=timeout_s)

    async def create_context(
        self,
        name: str,
        *,
        schema: Mapping[str, JSONLike] | None = None,
        seed: bytes = b"",
        guid: bytes | None = None,
        exist_ok: bool = False,
        timeout_s: float | None = None,
    ) -> ContextInfo:
        """Create a shared context: a new document with this name.

        Args:
            schema: the roots, their types and a JSON Schema of each:
                `{"roots": {"tasks": {"type": "map", "schema": {...}}}, "strict": True}`.
            seed: the initial content: a Yjs update (v1) of client id 1 alone.
            guid: 16 random bytes; made by the client if None. A second call with the same guid has no further effect.
            exist_ok: if the name is taken, return the existing context.

        Raises:
            AlreadyExists: another document has the name.
            NotFound: the document with this guid was deleted.
            Invalid: the name, the schema or the seed breaks a rule or a limit.
        """
        return await self._contexts.create(
            name, schema=schema, seed=seed, guid=guid, exist_ok=exist_ok, timeout_s=timeout_s
        )

    async def delete_context(self, name: str, *, guid: bytes | None = None, timeout_s: float | None = None) -> Revision:
        """Delete a document permanently. Its name can be used again.

        Args:
            guid: guid of the document; None: looked up by name.

        Raises:
            NotFound: the context does not exist, or the name now belongs to another document.
        """
        return await self._contexts.delete(name, guid=guid, timeout_s=timeout_s)

    def stored_context(self, name: str) -> StoredContext:
        """Return a context as the nodes store it, without a local replica, to inspect and maintain it."""
        check_text(context=name)
        from tallystick.contexts.stored_context import StoredContext

        ref = context_pb2.ContextRef(namespace=self._namespace, name=name)
        return StoredContext(self._calls, self._contexts, ref, actor=self._actor)

    async def verify_contexts(
        self, name: str = "", *, everywhere: bool = False, deep: bool = False, timeout_s: float | None = None
    ) -> Verified:
        """Check whether all voters hold identical documents. They can differ briefly after an edit or a compaction.

        Args:
            name: check only this context; "": all of them.
            everywhere: check the contexts of all namespaces.
            deep: compare the content of every context. Otherwise that is done for the compacted ones and for 200
                others, and the rest are compared by their stored digests.
        """
        return await self._contexts.verify(name, everywhere=everywhere, deep=deep, timeout_s=timeout_s)

    # The nodes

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

    @cached_property
    def _run_edits(self) -> RunEdits:
        from tallystick.contexts.run_edits import RunEdits  # imports pycrdt, which few programs need

        return RunEdits(self._calls, self._contexts, self._namespace)

    @cached_property
    def _writers(self) -> WriterIdClient:
        from tallystick.contexts.writer_ids import WriterIdClient  # imports pycrdt, which few programs need

        return WriterIdClient(self._calls)

    async def _run_workflow(
        self,
        ref: common_pb2.AgentRef,
        fence: WriteEpoch,
        workflow: Workflow[Any],
        args: Sequence[object],
        kwargs: Mapping[str, object],
        *,
        resume: bool,
        ttl_s: float,
        blocking: Blocking | None = None,
    ) -> object:
        if fence.is_held and isinstance(fence.lease, Lease):
            raise Invalid(
                f"a workflow needs the lease of agent {ref.agent!r}, which this Agent object holds: call run after "
                "the lease's block, or use start",
                metadata={"field": "lease"},
            )
        name, arguments = stored_call(workflow, args, kwargs)
        request = start_request(ref, name, None, None, None, "queue" if resume else "interrupt")
        request.continues = resume
        if workflow.tagging:
            workflow.tagging.add_to(request)
        if resume:
            await check_no_plain_run(workflow_log(self._workflows, ref.agent), workflow.function, args, kwargs)
        return await run_here(self._workflows, workflow_log, workflow, request, arguments, ttl_s, blocking)

    def _paged(self, consistency: Consistency | None, timeout_s: float | None) -> PagedRead:
        return PagedRead(self._calls, consistency or self._consistency, timeout_s)

    async def _close(self) -> None:
        await self._calls.background.close()
        self._calls.closed = True
        await self._calls.endpoints.close()
        if self._calls.guard is not None:
            self._calls.guard.fetcher.close()
        if self._calls.leases.holders is not None:
            self._calls.leases.holders.close()


def _traced_calls() -> type[ClientCalls]:
    """Return the class of calls with spans. Raises `Invalid` if OpenTelemetry is not installed."""
    try:
        from tallystick._connection.tracing import TracedCalls
    except ImportError as error:
        raise Invalid(f"tracing needs OpenTelemetry: {install_advice('otel')}") from error
    return type("TracedClientCalls", (TracedCalls, ClientCalls), {})


def _holder_locks(folder: Path) -> HolderLocks:
    from tallystick._connection.folder.holders import HolderLocks

    return HolderLocks(folder)


def _trackers(observe: bool | Literal["task"]) -> ReadTracker | TaskReadTrackers:
    """Return the tracker of reads. Raises `Invalid` for another text than "task"."""
    if isinstance(observe, str) and observe != "task":
        raise Invalid(f'observe is True, False or "task", not {observe!r}', metadata={"field": "observe"})
    return TaskReadTrackers() if observe == "task" else ReadTracker(is_on=observe)


def _token_of(source: TokenLike | None, tls: TLS | None, folder: Path | None) -> Token | None:
    """Return the client's token. Raises `Invalid` if the source has none, or if it would be sent unencrypted."""
    if source is None:
        return None
    if folder is not None:
        raise Invalid("a store in a folder has no access rules: leave out the token", metadata={"field": "token"})
    if tls is None:
        raise Invalid('a token is sent only over TLS: add tls=TLS(ca="ca.pem")', metadata={"field": "token"})
    return Token(source)


def _secret_entries(given: Iterable[SecretSource | SubjectKeys]) -> tuple[SecretSource | SubjectKeys, ...]:
    """Return the entries of `secrets=`. Raises `Invalid` for anything else, without showing it."""
    entries = tuple(given) if isinstance(given, Iterable) else (None,)
    if not all(isinstance(each, SecretSource | SubjectKeys) for each in entries):
        raise Invalid('secrets is a list of sources, such as [Env("CRM_*")]', metadata={"field": "secrets"})
    if sum(isinstance(each, SubjectKeys) for each in entries) > 1:
        raise Invalid("secrets may have only one store for the keys of subjects", metadata={"field": "secrets"})
    return entries


def _endpoints_of(
    addresses: Sequence[str],
    tls: TLS | None,
    token: Token | None,
    folder: Path | None,
    runtime: Environment,
    *,
    pinned: bool,
    keys: StoreKeys,
    early: EarlyStart | None,
) -> Endpoints:
    """Return a client's endpoints. With a token it stays on them, since nodes name their ports for certificates."""
    certificates = Certificates(tls) if tls is not None else None

    def make(address: str) -> Endpoint:
        if folder is not None and address == str(folder):
            from tallystick._connection.folder.endpoint import FolderEndpoint

            return FolderEndpoint(folder, runtime, keys, early)
        return Endpoint(address, certificates, runtime, token)

    return Endpoints(addresses, make, runtime.rng, pinned=pinned or folder is not None or token is not None)
