"""The table of rights: one row for each method. A method without a row is refused.

Some names in requests need no right:
- `observed` logs and contexts are a claim of the writer. The response is the same whether they exist or not.
- A grant for an agent covers its branches, so the source of a fork or merge is the agent that is written.
- The `runs` of a suspension are numbers. Their names are shown only to callers who may read their agents.
- The `checkpoint` of an append is taken of the append's agent, whichever agent it names.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from tallystick._model.names import QUESTIONS
from tallystick.errors import Denied
from tallystick.v1 import state_pb2
from tallystick_node.access.guard import Principal, Requirement
from tallystick_node.access.needs import Need, Reach
from tallystick_node.access.permissions import Kind, Scope
from tallystick_node.access.rules import Right
from tallystick_node.api.guard import owned_logs

type Needs = Callable[[Any], Sequence[Need]]
"""Returns the needs of a request."""

READ, WRITE, DELETE, MANAGE = Right.READ, Right.WRITE, Right.DELETE, Right.MANAGE


class Row(NamedTuple):
    """The conditions for a method.

    Attributes:
        needs: of its request, or of the first message if the client sends a stream.
        is_always_enforced, shows_alarms: see `Requirement`.
        later: returns the needs of a further message, given the first one and that one.
        refusal: returns the response to a refused message, if each gets one response. None: it ends the stream.
        trim: removes optional parts of the first message that the caller has no right to.
        hide: removes from a response, given its request, the names of other objects that the caller may not read.
    """

    needs: Needs
    is_always_enforced: bool = False
    shows_alarms: bool = False
    later: Callable[[Any, Any], Sequence[Need]] = lambda _first, _message: ()
    refusal: Callable[[Denied], Any] | None = None
    trim: Callable[[Any, Principal], None] | None = None
    hide: Callable[[Any, Any, Principal], None] | None = None

    @property
    def requirement(self) -> Requirement:
        """The conditions for a call with one request."""
        return Requirement(self.needs, self.is_always_enforced, self.shows_alarms)


def identity_only(_request: Any) -> Sequence[Need]:
    """Return no needs."""
    return ()


def _agent_need(right: Right, namespace: str, name: str, request: Any, reach: Reach = Reach.NAME) -> Need:
    need = Need(right, namespace, name, Kind.AGENT, reach)
    return owned_logs.need_for(need, request) if name.startswith(owned_logs.RESERVED) else need


def _agent(right: Right) -> Needs:
    def needs(request: Any) -> Sequence[Need]:
        ref = request.agent
        return (_agent_need(right, ref.namespace, ref.agent, request),)

    return needs


def _context(right: Right) -> Needs:
    return lambda request: (Need(right, request.context.namespace, request.context.name, Kind.CONTEXT),)


def _read_for_run(request: Any) -> Sequence[Need]:
    """A turn keeps other runs from editing."""
    return (*_context(READ)(request), *(_context(WRITE)(request) if request.turn_holder else ()))


def _prefix(right: Right) -> Needs:
    return lambda request: (_agent_need(right, request.namespace, request.prefix, request, Reach.PREFIX),)


def _any(right: Right) -> Needs:
    """A grant of the right for anything in the namespace; also the row of a listing that its servicer filters."""
    return lambda request: (Need(right, request.namespace, reach=Reach.ANY),)


def _whole(right: Right) -> Needs:
    return lambda request: (Need(right, request.namespace, reach=Reach.NAMESPACE),)


def _cluster(right: Right) -> Needs:
    needs = (Need.in_cluster(right),)
    return lambda _request: needs


def _list_agents(request: Any) -> Sequence[Need]:
    """With `answer`, a caller lists questions, and learns the current revision from an empty page."""
    namespace = request.namespace
    return (Need(READ, namespace, reach=Reach.ANY, instead=(Need(Right.ANSWER, namespace, reach=Reach.ANY),)),)


def _watch(request: Any) -> Sequence[Need]:
    """A watch of several agents is filtered."""
    if request.HasField("agent"):
        return (_agent_need(READ, request.namespace, request.agent, request),)
    return _list_agents(request) if request.agent_prefix.startswith(QUESTIONS) else _any(READ)(request)


def _acquire_lease(request: Any) -> Sequence[Need]:
    """The lease of a run comes with its kept results."""
    return (*_agent(WRITE)(request), *(_agent(READ)(request) if request.run_prefix else ()))


def _describe_lease(request: Any) -> Sequence[Need]:
    """A pause needs it. A writer learns the same when it tries to acquire the lease."""
    (reading,), (writing,) = _agent(READ)(request), _agent(WRITE)(request)
    return (reading._replace(instead=(*reading.instead, writing)),)


def _copy_agent(request: Any) -> Sequence[Need]:
    return (_agent_need(WRITE, request.agent.namespace, request.name, request), *_agent(READ)(request))


def _erase(request: Any) -> Sequence[Need]:
    """An erasure makes every node rewrite its database, and its progress shows members and paths."""
    return (*_agent(DELETE)(request), Need.in_cluster(Right.OPERATE))


def _renew_lease(request: Any) -> Sequence[Need]:
    return _named_or_prefix(request.runs, WRITE) if request.HasField("runs") else _agent(WRITE)(request)


def _renew_leases(request: Any) -> Sequence[Need]:
    return [need for each in request.leases for need in _renew_lease(each)]


def _compare(request: Any) -> Sequence[Need]:
    """The path between two mutations may lead through any log of the namespace."""
    return [Need(READ, point.agent.namespace, reach=Reach.NAMESPACE) for point in (request.a, request.b)]


def _changed(request: Any) -> Sequence[Need]:
    namespace, observed = request.namespace, request.observed
    return [
        *(_agent_need(READ, namespace, each.agent, request) for each in observed.logs),
        *(Need(READ, namespace, each.name, Kind.CONTEXT) for each in observed.contexts),
    ] or _any(READ)(request)


def _parts(transaction: Any) -> list[Need]:
    """A part without mutations is a condition, which reveals where a log ends."""
    return [
        _agent_need(right, part.agent.namespace or transaction.namespace, part.agent.agent, part)
        for right in (WRITE, READ)
        for part in transaction.parts
        if bool(part.mutations) == (right is WRITE)
    ]


def _transact(request: Any) -> Sequence[Need]:
    return _parts(request) or _any(WRITE)(request)


def _transact_and_delete(request: Any) -> Sequence[Need]:
    namespace = request.transaction.namespace
    return [
        *(_agent_need(DELETE, namespace, prefix, request, Reach.PREFIX) for prefix in request.prefixes),
        *(_agent_need(DELETE, namespace, each.agent, each) for each in request.agents),
        *_parts(request.transaction),
    ] or _any(DELETE)(request.transaction)


def _take_team_checkpoint(request: Any) -> Sequence[Need]:
    namespace = request.namespace
    agents = [_agent_need(WRITE, ref.namespace or namespace, ref.agent, request) for ref in request.agents]
    contexts = [Need(WRITE, namespace, each.name, Kind.CONTEXT) for each in request.contexts]
    return [*(agents or _prefix(WRITE)(request)), *contexts]


def _save_version(request: Any) -> Sequence[Need]:
    """A version may be attached to a checkpoint of an agent."""
    ref = request.agent
    agents = [_agent_need(WRITE, ref.namespace or request.context.namespace, ref.agent, request)] if ref.agent else []
    return [*_context(WRITE)(request), *agents]


def _send(request: Any) -> Sequence[Need]:
    """Whoever may write an agent may also send to it."""
    (sending,), (writing,) = _agent(Right.SEND)(request), _agent(WRITE)(request)
    return (sending._replace(instead=(writing,)),)


def _start_run(request: Any) -> Sequence[Need]:
    """The usage of a child is added to its parent's."""
    parents = [request.parent.agent] if request.HasField("parent") else []
    return [_agent_need(WRITE, request.agent.namespace, name, request) for name in (request.agent.agent, *parents)]


def _get_runs(request: Any) -> Sequence[Need]:
    return [_agent_need(READ, request.namespace, run.agent, request) for run in request.runs] or _any(READ)(request)


def _named_or_prefix(scope: Any, *rights: Right) -> Sequence[Need]:
    name, reach = (scope.agent, Reach.NAME) if scope.agent else (scope.prefix, Reach.PREFIX)
    return [Need(right, scope.namespace, name, Kind.AGENT, reach) for right in rights]


def _watch_work(request: Any) -> Sequence[Need]:
    """The holders are those of all agents. Only the workers of a store in a folder ask for them."""
    holders = _whole(READ)(request.work) if request.wants_holders else ()
    return (*_named_or_prefix(request.work, WRITE, READ), *holders)


def _condition(namespace: str, condition: Any) -> Need:
    if condition.branch:
        return _agent_need(READ, namespace, condition.name, condition)
    return Need(READ, namespace, condition.name, Kind.CONTEXT)


def _value(request: Any) -> Sequence[Need]:
    return (_condition(request.namespace, request.condition),)


def _suspend_run(request: Any) -> Sequence[Need]:
    """A run learns something about a value by being woken."""
    return (*_agent(WRITE)(request), *(_condition(request.agent.namespace, each) for each in request.conditions))


def _with_runs(needs: Needs, namespace_of: Callable[[Any], str] = lambda request: request.agent.namespace) -> Row:
    """The row of a method that returns runs. They name their parents and the runs that they wait for."""

    def hide(request: Any, response: Any, caller: Principal) -> None:
        try:
            if (permissions := caller.permissions()) is None:
                return
            granted = permissions.in_namespace(READ, namespace_of(request))
            readable, contexts = granted.agents, granted.contexts
        except Denied:  # Its token has just expired, but it must still learn the outcome of its write.
            readable = contexts = Scope()
        for run in response.runs if hasattr(response, "runs") else (response.run,):
            if run.HasField("parent") and run.parent.agent not in readable:
                run.ClearField("parent")
            for awaited in run.awaited:
                if awaited.agent not in readable:
                    awaited.Clear()  # It still shows that the run waits for another one.
            for condition in run.conditions:
                if condition.name not in (readable if condition.branch else contexts):
                    condition.Clear()

    return Row(needs, hide=hide)


def _add_output(request: Any) -> Sequence[Need]:
    awaited = [_condition(each.agent.namespace, each.condition) for each in request.batches if each.condition.name]
    return [need for batch in request.batches for need in _agent(WRITE)(batch)] + awaited


def _refused_append(error: Denied) -> state_pb2.AppendStreamResponse:
    refused = state_pb2.Error(reason=error.reason, message=error.message, metadata=error.metadata)
    return state_pb2.AppendStreamResponse(error=refused)


def _sync(message: Any) -> Sequence[Need]:
    opening = message.open
    return [*(_context(WRITE)(opening) if opening.new_roots else ()), *_context(READ)(opening)]


def _without_new_roots(message: Any, caller: Principal) -> None:
    """A reader opens the context as it is. The response has the roots that exist."""
    if message.open.new_roots and not caller.may(Requirement(_context(WRITE)), message.open):
        message.open.ClearField("new_roots")


def _sync_later(first: Any, message: Any) -> Sequence[Need]:
    return _context(WRITE)(first.open) if message.HasField("update") else ()


def _rows(service: str, **rows: Needs | Row) -> dict[str, Row]:
    return {f"/tallystick.v1.{service}/{name}": row if isinstance(row, Row) else Row(row) for name, row in rows.items()}


RIGHTS: Final[Mapping[str, Row]] = {
    **_rows(
        "StateService",
        Append=_agent(WRITE),
        AppendStream=Row(_agent(WRITE), later=lambda _first, message: _agent(WRITE)(message), refusal=_refused_append),
        Read=_agent(READ),
        ListMutations=_agent(READ),
        Checkpoint=_agent(WRITE),
        GetCheckpoint=_agent(READ),
        ListCheckpoints=_agent(READ),
        Watch=_watch,
        ListAgents=_list_agents,
        ListNamespaces=identity_only,
        DeleteAgent=_agent(DELETE),
    ),
    **_rows(
        "ReadService",
        ReadStates=_agent(READ),
        ListStates=_any(READ),
        FindCheckpoints=_agent(READ),
        GetOverview=_any(READ),
        GetTimeline=_agent(READ),
    ),
    **_rows(
        "StepService",
        BeginStep=_agent(WRITE),
        EndStep=_agent(WRITE),
        CompleteStep=_agent(WRITE),
        GetStep=_agent(READ),
        ListSteps=_agent(READ),
        BeginTurn=_agent(WRITE),
        EndTurn=_agent(WRITE),
    ),
    **_rows(
        "LeaseService",
        AcquireLease=_acquire_lease,
        RenewLease=_renew_lease,
        RenewLeases=_renew_leases,
        ReleaseLease=_agent(WRITE),
        DescribeLease=_describe_lease,
        ListLeases=_any(READ),
    ),
    **_rows(
        "BranchService",
        Fork=_agent(WRITE),
        ForkTeam=_prefix(WRITE),
        ListBranches=_agent(READ),
        DeleteBranch=_agent(DELETE),
        FindMergeBase=_agent(READ),
        CopyAgent=_copy_agent,
    ),
    **_rows(
        "TeamService",
        Transact=_transact,
        TransactAndDelete=_transact_and_delete,
        DeleteTeam=_prefix(DELETE),
        FindIdleAgents=_prefix(DELETE),
        DeleteIdleAgents=_prefix(DELETE),
        TakeTeamCheckpoint=_take_team_checkpoint,
        GetTeamCheckpoint=_whole(READ),
        ListTeamCheckpoints=_whole(READ),
        DeleteTeamCheckpoint=_whole(DELETE),
        ReadTeam=_whole(READ),
    ),
    **_rows(
        "WorkflowService",
        StartRun=_with_runs(_start_run),
        GetRun=_with_runs(_agent(READ)),
        GetRuns=_with_runs(_get_runs, lambda request: request.namespace),
        ListRuns=_with_runs(lambda request: _named_or_prefix(request, READ), lambda request: request.namespace),
        FollowRun=_with_runs(_agent(READ)),
        CancelRun=_with_runs(_agent(WRITE)),
        RetryRun=_with_runs(_agent(WRITE)),
        EndHungStep=_with_runs(_agent(WRITE)),
        ResumeRuns=_cluster(Right.OPERATE),
        CheckRunOptions=_any(WRITE),
        SendMessage=_send,
        SetSchedule=_agent(WRITE),
        DeleteSchedule=_agent(WRITE),
        ChangeSchedule=_agent(WRITE),
        ListSchedules=_prefix(READ),
        ListWorkers=_whole(READ),
        GetBacklog=lambda request: _named_or_prefix(request, READ),
        GetUsage=_whole(READ),
        WatchWork=_watch_work,
        ClaimRuns=_with_runs(
            lambda request: _named_or_prefix(request.work, WRITE, READ), lambda request: request.work.namespace
        ),
        AddOutput=_add_output,
        WatchInbox=_agent(READ),
        WatchPause=_describe_lease,
        TakeMessage=lambda request: (*_agent(WRITE)(request), *_agent(READ)(request)),
        SuspendRun=_with_runs(_suspend_run),
        CompareValue=_value,
        WatchValue=_value,
        FindOpenRuns=_any(READ),
        EndRun=_with_runs(_agent(WRITE)),
    ),
    **_rows(
        "PermitService",
        AskPermit=_agent(WRITE),
        WatchPermit=_agent(READ),
        ReleasePermit=_agent(WRITE),
        SetAwaitedRuns=_agent(WRITE),
        ListPermits=lambda request: _named_or_prefix(request, READ),
    ),
    **_rows("CausalityService", Compare=_compare, Changed=_changed, WatchChanged=_changed),
    **_rows(
        "ContextService",
        CreateContext=_context(WRITE),
        DescribeContext=_context(READ),
        ListContexts=_any(READ),
        DeleteContext=_context(DELETE),
        AllocateWriters=_any(WRITE),
        Sync=Row(_sync, later=_sync_later, trim=_without_new_roots),
        Pull=_context(READ),
        ReadForRun=_read_for_run,
        EditForRun=_context(WRITE),
        Presence=lambda message: _context(READ)(message.open),
        History=_context(READ),
        Blame=_context(READ),
        ListOverlaps=_context(READ),
        RestoreContext=_context(WRITE),
        SaveVersion=_save_version,
        ListVersions=_context(READ),
        VerifyContexts=_whole(READ),
        CompactContext=_context(MANAGE),
        TrimContext=_context(MANAGE),
        ListLateEdits=_context(READ),
        DiscardLateEdits=_context(MANAGE),
    ),
    **_rows(
        "PayloadService",
        FindMissing=_any(WRITE),
        PutChunks=_any(WRITE),
        PutPayload=_any(WRITE),
        DescribePayload=_any(READ),
        ListPayloads=_whole(READ),
        GetPayload=_any(READ),
    ),
    **_rows(
        "RetentionService",
        SetRetention=_whole(MANAGE),
        GetRetention=_any(READ),
        PlanRetention=_whole(MANAGE),
        RunRetention=_whole(MANAGE),
        PinCheckpoint=_agent(MANAGE),
        CompactLog=_agent(DELETE),
        DeleteCheckpoints=_agent(DELETE),
    ),
    **_rows(
        "SchemaService",
        RegisterSchema=_whole(MANAGE),
        CheckSchema=_any(READ),
        GetSchema=_any(READ),
        ListSchemas=_any(READ),
    ),
    **_rows("ClusterService", Status=Row(_cluster(Right.STATUS), shows_alarms=True)),
    **_rows(
        "MemberService",
        AddMember=_cluster(Right.OPERATE),
        PromoteMember=_cluster(Right.OPERATE),
        RemoveMember=_cluster(Right.OPERATE),
        ReplaceMember=_cluster(Right.OPERATE),
        TransferLeadership=_cluster(Right.OPERATE),
    ),
    **_rows("MaintenanceService", CompactFiles=_cluster(Right.OPERATE)),
    **_rows("ErasureService", EraseAgent=_erase, GetErasure=_erase),
    **_rows("BackupService", Backup=_cluster(Right.BACKUP)),
    **_rows(
        "AccessService",
        GetAccess=Row(_cluster(Right.ADMIN), is_always_enforced=True),
        SetAccess=Row(_cluster(Right.ADMIN), is_always_enforced=True),
        WhoAmI=Row(identity_only, is_always_enforced=True),
    ),
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": Row(identity_only),
}
"""Rows by the path of the method. Health checks are open to all, and each call within `Calls` has its own row."""
