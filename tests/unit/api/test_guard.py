"""The guard without a cluster: modes, groups whose rules change, refusals, and methods without a row."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shlex
from types import SimpleNamespace

import grpc
import pytest

from tallystick.errors import Denied, NoLeader, Reason
from tallystick.v1 import state_pb2
from tallystick_node.access import limits
from tallystick_node.access.active_rules import RECHECK, ActiveRules, without_recheck
from tallystick_node.access.guard import Admission, Guard
from tallystick_node.access.identity import Credentials, Identity
from tallystick_node.access.needs import Need, Reach, denied, grant_command
from tallystick_node.access.permissions import Kind
from tallystick_node.access.rules import Right
from tallystick_node.api import calls
from tallystick_node.api.calls import CallContext, GroupedCall, Together
from tallystick_node.api.guard.handlers import GuardedMethods, guard_together
from tallystick_node.api.guard.rights import RIGHTS
from tests.cluster.harness.raw_grpc import raw_channel, refusal, send_bytes
from tests.unit.access.audit.helpers import logged

APPEND = RIGHTS["/tallystick.v1.StateService/Append"].requirement
SET_ACCESS = RIGHTS["/tallystick.v1.AccessService/SetAccess"].requirement


class Node:
    """A guard that believes the names of its callers."""

    def __init__(self, admins=(), **options) -> None:
        self.active, self.now_ms = ActiveRules(admins), 10**12
        authenticator = SimpleNamespace(identify=self._identify, keys_version=0)
        self.guard = Guard(self.active, authenticator, unix_ms=lambda: self.now_ms, **options)

    @staticmethod
    def _identify(credentials):
        if credentials.token is not None:
            return Identity(credentials.token, "jwt")
        return Identity(credentials.certificate_name) if credentials.certificate_name else None

    def allow(self, *names: str, mode: str = "enforce") -> None:
        """These may write the agent of their own name."""
        grants = [{"to": [name], "may": ["write"], "namespace": "ns", "agents": ["{me}"]} for name in names]
        self.active.update(self.active.position + 1, json.dumps({"format": 1, "mode": mode, "grants": grants}).encode())

    def caller(self, name: str, token: str | None = None):
        return self.guard.caller(Credentials(name, token), "ipv6:%5B::1%5D:4000")

    def context(self, name: str, token: str | None = None) -> CallContext:
        return CallContext(SimpleNamespace(principal=self.caller(name, token), auth_context={}), 0.0)

    def append(self, name: str, agent: str = "") -> Admission:
        return Admission(self.caller(name), "Append", APPEND, request(agent or name))

    def may_set_access(self, name: str) -> bool:
        try:
            Admission(self.caller(name), "SetAccess", SET_ACCESS, None)._check()
        except Denied:
            return False
        return True


def request(agent: str, key: str = "key") -> state_pb2.AppendRequest:
    return state_pb2.AppendRequest(agent={"namespace": "ns", "agent": agent}, idempotency_key=key)


def test_the_first_rules_are_made_by_anyone_with_an_identity_or_by_the_admins() -> None:
    assert [Node().may_set_access(name) for name in ("ann", "")] == [True, False]
    assert [Node(["root"]).may_set_access(name) for name in ("root", "ann")] == [True, False]


@pytest.mark.parametrize("mode", ["off", "log", "enforce"])
def test_later_rules_are_made_by_administrators_in_every_mode(mode) -> None:
    node = Node()
    node.allow("ann", mode=mode)
    assert not node.may_set_access("ann")
    node.active.update(9, b"")  # a restore has left the rules out
    assert node.may_set_access("ann")


async def test_a_call_that_began_without_rules_is_checked_against_the_first_ones() -> None:
    node = Node()
    call = node.append("ann")
    await call.admit()
    node.allow("bob")
    for _ in range(2):
        with pytest.raises(Denied):
            call.recheck()
    assert node.guard.refusals.counts == {("DENIED", False): 1}
    call.end()
    call.recheck()


async def test_a_task_for_the_node_has_no_check_of_a_call() -> None:
    RECHECK.set(print)
    assert without_recheck()[RECHECK] is None
    assert RECHECK.get() is print


async def test_a_node_that_is_behind_catches_up_before_it_refuses() -> None:
    async def catch_up(_timeout_s):
        node.allow("ann")

    node = Node(catch_up=catch_up)
    node.allow("bob")
    await node.append("ann").admit()
    assert not node.guard.refusals.counts


async def test_a_node_that_is_cut_off_refuses_by_the_rules_it_has() -> None:
    async def catch_up(_timeout_s):
        raise NoLeader("none")

    node = Node(catch_up=catch_up)
    node.allow("bob")
    with pytest.raises(Denied):
        await node.append("ann").admit()


async def test_a_dry_run_counts_all_refusals_and_logs_few(caplog) -> None:
    node = Node()
    node.allow(mode="log")
    for agent in ["x"] * 3 + [f"y{n}" for n in range(200)]:
        await node.append("ann", agent).admit()
    assert len(logged(caplog, "access_would_refuse")) == limits.REFUSALS_LOGGED
    node.now_ms += 60_000
    await node.append("ann", "x").admit()

    first, second, *_, last = logged(caplog, "access_would_refuse")
    assert (first.who, getattr(first, "from"), first.call) == ("ann", "::1", "Append")
    assert (second.left_out, last.left_out, last.why) == (2, 101, first.why)
    assert node.guard.refusals.counts == {("DENIED", True): 204}
    assert calls.permissions(node.context("ann")) is None


async def test_a_stream_depends_on_the_agents_that_it_wrote_last() -> None:
    node = Node()
    call = node.guard.call(node.caller("ann"), "AppendStream", ())
    for agent in ["other", *["ann"] * limits.STREAM_NEEDS]:
        await call.admit_more(APPEND.needs(request(agent)))
    node.allow("ann")
    with pytest.raises(Denied) as refused:
        await call.until_revoked(asyncio.Event().wait)
    assert refused.value.metadata["object"] == "other"


@pytest.mark.parametrize("is_also_cancelled", [False, True])
async def test_new_rules_interrupt_a_stream_without_hiding_a_cancel(*, is_also_cancelled: bool) -> None:
    node = Node()
    node.allow("ann")
    await (call := node.append("ann")).admit()

    async def work() -> None:
        node.allow()
        try:
            await asyncio.Event().wait()
        finally:
            if is_also_cancelled:
                serving.cancel()

    serving = asyncio.create_task(call.until_revoked(work))
    with pytest.raises(asyncio.CancelledError if is_also_cancelled else Denied):
        await serving
    assert not node.active._listeners


async def test_the_actor_is_the_name_in_a_token() -> None:
    node = Node()
    long, plain = node.context("ann", "oidc:" + "é" * 200), node.context("ann")
    for context in (long, plain):
        context.principal.granted()
    assert calls.actor(long, "claimed") == "oidc:" + "é" * 97
    assert calls.actor(plain, "claimed") == "claimed"  # it has no name for clients, and stays as without rules


# Groups


class Group:
    """Records the agents that are handled. The rules may change meanwhile."""

    PATH = "/tallystick.v1.StateService/Append"

    def __init__(self, node: Node, then_allowed: tuple[str, ...] | None = None) -> None:
        self.node, self.then_allowed, self.handled = node, then_allowed, []
        self.together = guard_together(node.active, Together(lambda *_: "key", self._handle), [self.PATH])

    async def _handle(self, requests, _contexts):
        self.handled += [each.agent.agent for each in requests]
        if self.then_allowed is not None:
            self.node.allow(*self.then_allowed)
        RECHECK.get()()
        return self.handled

    async def serve(self, *requests) -> list:
        group = [GroupedCall(self.node.context(each.agent.agent), 0) for each in requests]
        for call in group:
            call.path = self.PATH
        results = await self.together.handle(requests, group)
        return ["alone" if call.is_alone else result for call, result in zip(group, results, strict=True)]


async def test_a_refused_call_is_left_out_of_its_group() -> None:
    node = Node()
    node.allow("ann", "cy")
    group = Group(node)
    assert await group.serve(request("ann"), request("bob"), request("cy")) == ["ann", "alone", "cy"]
    assert group.handled == ["ann", "cy"]
    clients = [SimpleNamespace(caller=node.context(name)) for name in ("ann", "bob")]
    assert [group.together.key(request("ann"), client) for client in clients] == ["key", None]


async def test_the_calls_of_a_group_that_new_rules_overtake_are_checked_again_alone() -> None:
    node = Node()
    node.allow("ann", "bob")
    assert await Group(node, then_allowed=("ann",)).serve(request("ann"), request("bob", key="")) == ["alone"] * 2


# Refusals


@pytest.mark.parametrize(
    ("who", "need", "arguments"),
    [
        ("ann", Need(Right.READ, "crm", "a/b"), "ann read crm --agent a/b"),
        ("ann", Need(Right.WRITE, "crm", "plan", Kind.CONTEXT), "ann write crm --context plan"),
        ("ann", Need(Right.DELETE, "crm", "a/", reach=Reach.PREFIX), "ann delete crm --agent 'a/*'"),
        ("ann", Need(Right.DELETE, "crm", reach=Reach.PREFIX), "ann delete crm --agent '*'"),
        ("ann", Need(Right.MANAGE, "crm", reach=Reach.NAMESPACE), "ann manage crm"),
        ("ann", Need(Right.READ, reach=Reach.NAMESPACE), "ann read '*'"),
        ("oidc:a|b; rm $X", Need.in_cluster(Right.BACKUP), "'oidc:a|b; rm $X' backup"),
        ("-x", Need(Right.READ, "crm", "a"), "--agent a -- -x read crm"),
    ],
)
def test_a_refusal_has_the_command_that_grants_the_right(who, need, arguments) -> None:
    assert denied(who, need).message.endswith(f": tallystick access grant {arguments}")
    assert who in shlex.split(grant_command(who, need))


@pytest.mark.parametrize(
    ("namespace", "agent"), [("*", "a"), ("", "a"), ("crm", "*"), ("crm", ""), ("crm", "x" * 10**6)], ids=range(5)
)
def test_no_command_is_suggested_for_a_name_that_is_not_valid(namespace, agent) -> None:
    error = denied("ann", Need(Right.READ, namespace, agent))
    assert "tallystick" not in error.message
    assert len(error.message) < 1000


@pytest.mark.parametrize("name", ["Append", "Watch"])
async def test_a_running_method_has_the_check_of_its_call(name) -> None:
    node, outcomes = Node(), []

    async def method(*_):
        node.allow()
        with pytest.raises(Denied):
            RECHECK.get()()
        outcomes.append("refused")
        return b""

    parse = getattr(state_pb2, f"{name}Request").FromString
    make = grpc.unary_unary_rpc_method_handler if name == "Append" else grpc.unary_stream_rpc_method_handler
    async with serving(node, "tallystick.v1.StateService", {name: make(method, parse)}) as channel:
        await send_bytes(channel, f"/tallystick.v1.StateService/{name}", b"")
    assert outcomes == ["refused"]


@contextlib.asynccontextmanager
async def serving(node: Node, service: str, handlers: dict):
    server = grpc.aio.server()
    GuardedMethods(server, node.guard).add_registered_method_handlers(service, handlers)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with raw_channel(f"127.0.0.1:{port}") as channel:
            yield channel
    finally:
        await server.stop(None)


async def test_a_method_without_a_row_is_refused_even_without_rules() -> None:
    async def method(*_):
        pytest.fail("it ran")

    handlers = {
        "Unary": grpc.unary_unary_rpc_method_handler(method),
        "Sends": grpc.unary_stream_rpc_method_handler(method),
        "Both": grpc.stream_stream_rpc_method_handler(method),
    }
    async with serving(Node(), "new.Service", handlers) as channel:
        refusals = await asyncio.gather(*(refusal(send_bytes(channel, f"/new.Service/{m}", b"")) for m in handlers))
    assert refusals == [(grpc.StatusCode.PERMISSION_DENIED, Reason.DENIED)] * 3
