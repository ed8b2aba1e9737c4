"""A request for each method, with the least grants that it needs. It is written apart from the node's table of rights.

No request changes members or rules. Most find nothing, which shows that the method ran.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from tests.cluster.harness.access import grant

NAMESPACE = "ns"
OTHER = "ns2"
OPEN_CONTEXT = "plan"
"""It exists."""

IN_NAMESPACES = ("read", "write", "delete", "manage", "answer", "send")
IN_CLUSTER = ("status", "operate", "backup")


class Want(NamedTuple):
    """A right, the least grant of it, grants that nearly cover the same, and another right that is enough."""

    right: str
    least: dict
    near: tuple[dict, ...] = ()
    instead: str = ""

    def grant(self, to: str) -> dict:
        return grant(to, self.right, **self.least)

    def all_but(self, to: str) -> Iterator[dict]:
        """Each other right to everything, and this one to other objects."""
        implying = (self.right, "operate") if self.right == "status" else (self.right,)
        yield grant(to, [right for right in IN_NAMESPACES if right not in (self.right, self.instead)], "*")
        yield grant(to, [right for right in IN_CLUSTER if right not in implying])
        yield from (grant(to, self.right, **near) for near in self.near)


def _elsewhere(namespace: str) -> tuple[dict, ...]:
    return {"namespace": f"{namespace}-*"}, {"namespace": namespace[:-1]}


def named(right: str, name: str, kind: str = "agents", namespace: str = NAMESPACE) -> Want:
    other_kind = "contexts" if kind == "agents" else "agents"
    near = {"namespace": namespace, kind: [f"{name}/*", f"{name}2", name[:-1]], other_kind: ["*"]}
    return Want(right, {"namespace": namespace, kind: [name]}, (near, *_elsewhere(namespace)))


def prefixed(right: str, prefix: str) -> Want:
    near = {"namespace": NAMESPACE, "agents": [f"{prefix}a", f"{prefix}b*", prefix or "c"], "contexts": ["*"]}
    return Want(right, {"namespace": NAMESPACE, "agents": [f"{prefix}*"]}, (near, *_elsewhere(NAMESPACE)))


def filtered(kind: str = "agents") -> Want:
    """A listing. A narrower grant gets a shorter list, which other tests check."""
    return Want("read", {"namespace": NAMESPACE, kind: ["team/*"]}, _elsewhere(NAMESPACE))


def anything(right: str) -> Want:
    return Want(right, {"namespace": NAMESPACE, "agents": ["unrelated"]}, _elsewhere(NAMESPACE))


def whole(right: str, namespace: str = NAMESPACE) -> Want:
    near = {"namespace": namespace, "agents": ["*"], "contexts": ["*"]}
    return Want(right, {"namespace": namespace}, (near, *_elsewhere(namespace)))


def everywhere(right: str) -> Want:
    return Want(
        right, {"namespace": "*"}, ({"namespace": "n*"}, {"namespace": "*", "agents": ["*"], "contexts": ["*"]})
    )


class Case(NamedTuple):
    """`requests`: the fields of each message."""

    method: str
    variant: str
    requests: tuple[dict, ...]
    wants: tuple[Want, ...]

    @property
    def id(self) -> str:
        return f"{self.method} {self.variant}".strip()


def _cases(methods: str, request: dict | list[dict], *wants: Want, variant: str = "") -> list[Case]:
    requests = tuple(request) if isinstance(request, list) else (request,)
    return [Case(method, variant, requests, wants) for method in methods.split()]


def ref(agent: str, namespace: str = NAMESPACE) -> dict:
    return {"namespace": namespace, "agent": agent}


def append(agent: str, namespace: str = NAMESPACE, **fields: object) -> dict:
    return {"agent": ref(agent, namespace), "mutations": [{"kind": "note", "payload": b"1"}], **fields}


IN = {"namespace": NAMESPACE}
ONE = {"agent": ref("one")}
WATCH = {**IN, "after": {"group": 1, "position": 0}}
TEAM = {**IN, "prefix": "team/"}
DOC = {"context": {**IN, "name": "doc"}}
SYNC = {"open": {"context": {**IN, "name": OPEN_CONTEXT}, "actor": "x", "incarnation": bytes(16)}}
PRESENCE = {"open": {"context": {**IN, "name": OPEN_CONTEXT}}}
OBSERVED = {"logs": [{"agent": "one", "seq": 999}, {"agent": "two", "seq": 9}], "contexts": [{"name": "doc"}]}
READS_PLAN = named("read", OPEN_CONTEXT, "contexts")


def _context(right: str) -> Want:
    return named(right, "doc", "contexts")


def _deleting(variant: str, *wants: Want, parts: tuple[dict, ...] = (), **fields: object) -> list[Case]:
    return _cases("TransactAndDelete", {"transaction": {**IN, "parts": parts}, **fields}, *wants, variant=variant)


CONDITION = {"agent": ref("two"), "expected_seq": 0}

CASES: list[Case] = [
    # Agents
    *_cases("Read ListMutations GetCheckpoint ListCheckpoints FindCheckpoints", ONE, named("read", "one")),
    *_cases("GetStep ListSteps ListBranches FindMergeBase GetTimeline", ONE, named("read", "one")),
    *_cases("DescribeLease WatchPause", ONE, named("read", "one")._replace(instead="write")),
    *_cases("ReadStates", {**ONE, "points": [{}]}, named("read", "one")),
    *_cases("Append AppendStream", append("one"), named("write", "one")),
    *_cases("Append", append("one", checkpoint={"agent": ref("two")}), named("write", "one"), variant="checkpoint"),
    *_cases("Checkpoint BeginStep BeginTurn", {**ONE, "observed": OBSERVED}, named("write", "one")),
    *_cases("EndStep CompleteStep EndTurn AcquireLease RenewLease ReleaseLease Fork", ONE, named("write", "one")),
    *_cases("DeleteAgent DeleteBranch CompactLog DeleteCheckpoints", ONE, named("delete", "one")),
    *_cases("PinCheckpoint", ONE, named("manage", "one")),
    *_cases("CopyAgent", {**ONE, "name": "two"}, named("read", "one"), named("write", "two")),
    *_cases("RenewLease", {**ONE, "runs": TEAM}, prefixed("write", "team/"), variant="runs"),
    *_cases("RenewLeases", {"leases": [{"runs": TEAM}]}, prefixed("write", "team/"), variant="runs"),
    *_cases(
        "RenewLeases",
        {"leases": [ONE, {"agent": ref("two", OTHER)}]},
        named("write", "one"),
        named("write", "two", namespace=OTHER),
    ),
    *_cases(
        "Changed WatchChanged",
        {**IN, "observed": OBSERVED},
        named("read", "one"),
        named("read", "two"),
        _context("read"),
    ),
    *_cases("Changed", IN, anything("read"), variant="of nothing"),
    *_cases("Compare", {"a": ONE, "b": {"agent": ref("two", OTHER)}}, whole("read"), whole("read", OTHER)),
    # Listings
    *_cases("ListAgents", TEAM, filtered()._replace(instead="answer")),
    *_cases("ListStates ListLeases GetOverview", TEAM, filtered()),
    *_cases("ListContexts", TEAM, filtered("contexts")),
    *_cases("ListNamespaces", {}),
    *_cases("Watch", {**WATCH, "agent": "one"}, named("read", "one"), variant="agent"),
    *_cases("Watch", {**WATCH, "agent_prefix": "team/"}, filtered(), variant="prefix"),
    *_cases("Watch", WATCH, whole("read")._replace(near=_elsewhere(NAMESPACE)), variant="namespace"),
    # Teams
    *_cases("ForkTeam TakeTeamCheckpoint", TEAM, prefixed("write", "team/")),
    *_cases("TakeTeamCheckpoint", IN, prefixed("write", ""), variant="of all"),
    *_cases(
        "TakeTeamCheckpoint",
        {**IN, "agents": [ref("one", ""), ref("two", OTHER)], "contexts": [{"name": "doc"}]},
        named("write", "one"),
        named("write", "two", namespace=OTHER),
        _context("write"),
        variant="members",
    ),
    *_cases("GetTeamCheckpoint ListTeamCheckpoints ReadTeam ListPayloads VerifyContexts", IN, whole("read")),
    *_cases("DeleteTeamCheckpoint", IN, whole("delete")),
    *_cases("DeleteTeam FindIdleAgents DeleteIdleAgents", TEAM, prefixed("delete", "team/")),
    *_cases("DeleteTeam", {**IN, "all_agents": True}, prefixed("delete", ""), variant="all"),
    # Transactions
    *_cases(
        "Transact", {**IN, "parts": [append("one", ""), append("two")]}, named("write", "one"), named("write", "two")
    ),
    *_cases(
        "Transact",
        {**IN, "parts": [append("one"), CONDITION]},
        named("write", "one"),
        named("read", "two"),
        variant="condition",
    ),
    *_cases(
        "Transact", {**IN, "parts": [append("one", OTHER)]}, named("write", "one", namespace=OTHER), variant="elsewhere"
    ),
    *_cases("Transact", IN, anything("write"), variant="empty"),
    *_deleting("agents", named("delete", "one"), named("delete", "two"), agents=[{"agent": "one"}, {"agent": "two"}]),
    *_deleting("prefixes", prefixed("delete", "team/"), prefixed("delete", "crew/"), prefixes=["team/", "crew/"]),
    *_deleting(
        "parts",
        named("write", "one"),
        named("read", "two"),
        named("delete", "old"),
        parts=(append("one"), CONDITION),
        agents=[{"agent": "old"}],
    ),
    *_deleting("empty", anything("delete")),
    # Workflows
    *_cases("GetRun FollowRun WatchInbox", ONE, named("read", "one")),
    *_cases("StartRun CancelRun RetryRun SetSchedule DeleteSchedule SuspendRun EndRun", ONE, named("write", "one")),
    *_cases("ChangeSchedule EndHungStep", ONE, named("write", "one")),
    *_cases(
        "StartRun", {**ONE, "parent": {"agent": "two"}}, named("write", "one"), named("write", "two"), variant="child"
    ),
    *_cases("SendMessage", ONE, named("send", "one")._replace(instead="write")),
    *_cases(
        "GetRuns", {**IN, "runs": [{"agent": "one"}, {"agent": "two"}]}, named("read", "one"), named("read", "two")
    ),
    *_cases("CompareValue WatchValue", {**IN, "condition": {"name": "one", "branch": "main"}}, named("read", "one")),
    *_cases(
        "SuspendRun",
        {**ONE, "conditions": [{"name": "two", "branch": "main"}]},
        named("write", "one"),
        named("read", "two"),
        variant="value",
    ),
    *_cases("CompareValue", {**IN, "condition": {"name": "one"}}, named("read", "one", "contexts"), variant="context"),
    *_cases("FindOpenRuns", IN, anything("read")),
    *_cases("TakeMessage", ONE, named("write", "one"), named("read", "one")),
    *_cases("AskPermit ReleasePermit SetAwaitedRuns", ONE, named("write", "one")),
    *_cases("WatchPermit", ONE, named("read", "one")),
    *_cases("ListPermits", TEAM, prefixed("read", "team/")),
    *_cases("ListPermits", {**TEAM, "agent": "one"}, named("read", "one"), variant="agent"),
    *_cases("ListWorkers GetUsage", IN, whole("read")),
    *_cases("ListRuns ListSchedules GetBacklog", TEAM, prefixed("read", "team/")),
    *_cases("ListRuns", {**TEAM, "agent": "one"}, named("read", "one"), variant="agent"),
    *_cases("WatchWork ClaimRuns", {"work": TEAM}, prefixed("write", "team/"), prefixed("read", "team/")),
    *_cases(
        "ClaimRuns", {"work": {**TEAM, "agent": "one"}}, named("write", "one"), named("read", "one"), variant="agent"
    ),
    *_cases(
        "WatchWork", {"work": TEAM, "wants_holders": True}, prefixed("write", "team/"), whole("read"), variant="holders"
    ),
    *_cases(
        "AddOutput",
        {"batches": [ONE, {"agent": ref("two", OTHER)}]},
        named("write", "one"),
        named("write", "two", namespace=OTHER),
    ),
    *_cases("ResumeRuns", {}, Want("operate", {})),
    # Contexts
    *_cases(
        "DescribeContext Pull ReadForRun History Blame ListOverlaps ListVersions ListLateEdits", DOC, _context("read")
    ),
    *_cases("CreateContext EditForRun RestoreContext SaveVersion", DOC, _context("write")),
    *_cases("SaveVersion", {**DOC, **ONE}, _context("write"), named("write", "one"), variant="of a checkpoint"),
    *_cases("DeleteContext", DOC, _context("delete")),
    *_cases("CompactContext TrimContext DiscardLateEdits", DOC, _context("manage")),
    *_cases("VerifyContexts", {}, everywhere("read"), variant="of all namespaces"),
    *_cases("Presence", PRESENCE, READS_PLAN),
    *_cases("Sync", [SYNC, {"resync": {}}], READS_PLAN),
    *_cases(
        "Sync",
        [SYNC, {"update": {"number": 1}}],
        READS_PLAN,
        named("write", OPEN_CONTEXT, "contexts"),
        variant="update",
    ),
    # Namespaces
    *_cases("GetSchema ListSchemas CheckSchema GetRetention DescribePayload GetPayload", IN, anything("read")),
    *_cases("FindMissing PutChunks PutPayload AllocateWriters CheckRunOptions", IN, anything("write")),
    *_cases("SetRetention PlanRetention RunRetention RegisterSchema", IN, whole("manage")),
    # The cluster
    *_cases("Status", {}, Want("status", {})),
    *_cases("AddMember PromoteMember RemoveMember ReplaceMember CompactFiles", {}, Want("operate", {})),
    *_cases("TransferLeadership", {"to_node_id": "not valid"}, Want("operate", {})),
    *_cases("EraseAgent GetErasure", ONE, named("delete", "one"), Want("operate", {})),
    *_cases("Backup", {}, Want("backup", {})),
    *_cases("GetAccess SetAccess", {}, Want("admin", {})),
    *_cases("WhoAmI", {}),
]
