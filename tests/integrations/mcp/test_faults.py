"""Writes whose answers are lost, on a link to the leader that the test cuts."""

from __future__ import annotations

import time
from contextlib import contextmanager

import pytest
from anyio.from_thread import start_blocking_portal
from mcp import Client

import tallystick
from tallystick import ops
from tallystick.integrations.mcp import _contexts, create_server
from tallystick.testing.ports import FreeAddresses
from tallystick.testing.proxy import Proxy
from tests.integrations.mcp.host import Host
from tests.wait import until_sync

pytestmark = pytest.mark.long


class LinkedHost(Host):
    """With a server in this process, whose client is pinned to a proxy: the command would find the other nodes."""

    proxy: Proxy

    def lead_to(self, endpoint):
        self.portal.call(self.proxy.stop)
        self.proxy = Proxy(self.proxy.listen, endpoint)
        self.portal.call(self.proxy.start)

    @contextmanager
    def losing_answers(self):
        self.until_success("list_agents", limit=1)  # connects
        self.portal.call(lambda: self.proxy.cut(forth=False))
        try:
            yield
        finally:
            self.portal.call(self.proxy.heal)

    def until_success(self, tool, /, **arguments):
        deadline_s = time.monotonic() + 60
        while True:
            is_error, record = self.outcome(tool, **arguments)
            if not is_error:
                return record
            assert record["error"] in ("UNREACHABLE", "UNDECIDED") and time.monotonic() < deadline_s, record


@pytest.fixture
def linked(cluster, client):
    addresses = FreeAddresses()
    proxy = Proxy(next(addresses), cluster.endpoint(cluster.wait_for_leader()))
    pinned = tallystick.connect(
        proxy.listen, namespace=client.namespace, pinned=True, timeout_s=1, consistency=tallystick.Consistency.LOCAL
    )
    with start_blocking_portal() as portal:
        portal.call(proxy.start)
        with portal.wrap_async_context_manager(Client(create_server(pinned, write=True))) as session:
            host = LinkedHost(portal, session)
            host.proxy = proxy
            yield host
        portal.call(pinned.close)
        portal.call(host.proxy.stop)
    addresses.close()


@pytest.mark.parametrize(
    ("tool", "arguments", "result"),
    [
        ("append", {"operations": [{"op": "increment", "path": "/n", "value": 1}]}, {"seq": 2}),
        ("create_checkpoint", {"name": "c"}, {"checkpoint": "c", "seq": 1}),
        ("fork", {"new_branch": "b"}, {"branch": "b"}),
    ],
)
def test_a_write_with_an_unknown_outcome_is_repeated_without_a_second_effect(
    linked, client, name, tool, arguments, result
):
    agent = client.agent(name)
    agent.append(ops.set("/n", 0))
    before = list(agent.branches())
    with linked.losing_answers():
        lost = linked.error(tool, agent=name, **arguments)
        until_sync(lambda: list(agent.branches()) != before)
    after = list(agent.branches())
    assert lost["error"] == "UNDECIDED" and "may have been applied" in lost["advice"]
    assert linked.until_success(tool, agent=name, **arguments, **lost["retry"]) == result
    assert list(agent.branches()) == after


def test_a_repeated_undo_has_the_first_result_also_after_later_writes(host, client, name):
    agent = client.agent(name)
    for by in (1, 10):
        agent.append(ops.increment("/n", by))
    first = host.call("undo", agent=name, expected_seq=2, idempotency_key="k")
    agent.append(ops.increment("/n", 100))
    assert host.call("undo", agent=name, expected_seq=2, idempotency_key="k") == first
    assert agent.read().state == {"n": 101}


def test_a_repeated_call_that_reaches_no_node_keeps_its_key(linked, name):
    linked.portal.call(linked.proxy.reset)
    failed = linked.error("undo", agent=name, expected_seq=1, idempotency_key="k")
    assert (failed["error"], failed["retry"]) == ("UNREACHABLE", {"idempotency_key": "k"})


def test_an_edit_that_no_majority_confirms_is_undecided(cluster, linked, client, name, monkeypatch):
    followers, apply, paused = cluster.others(cluster.wait_for_leader()), _contexts._apply, []

    def apply_without_followers(*arguments):
        paused.append(cluster.pause(*followers))
        apply(*arguments)

    def is_sent():
        errors.append(
            linked.error("edit_context", context=name, edits=[{"op": "counter_add", "root": "n", "value": 1}])
        )
        return paused  # else opening the context took too long

    errors = []
    client.create_context(name)
    monkeypatch.setattr(_contexts, "_apply", apply_without_followers)
    try:
        until_sync(is_sent)
    finally:
        cluster.resume(*followers)
    assert errors[-1]["error"] == "UNDECIDED" and "read_context" in errors[-1]["advice"]
    cluster.wait_for_leader()
    until_sync(lambda: linked.until_success("read_context", context=name)["value"] == {"n": 1})


def test_a_node_that_is_behind_does_not_hide_an_edit_of_this_server(cluster, linked, client, name):
    def edit(value):
        linked.until_success("edit_context", context=name, edits=[{"op": "register_set", "root": "r", "value": value}])

    client.create_context(name)
    edit("old")
    behind = cluster.others(cluster.wait_for_leader())[0]
    with tallystick.sync.connect(cluster.endpoint(behind), namespace=client.namespace, pinned=True) as beside:
        cluster.wait_equal()
        until_sync(lambda: beside.stored_context(name).to_json() == {"r": "old"})
    cluster.partition([behind], cluster.others(behind))
    try:
        edit("new")
        linked.lead_to(cluster.endpoint(behind))
        linked.until_success("list_agents", limit=1)
        assert "changed nothing" in linked.error("read_context", context=name)["advice"]
    finally:
        cluster.heal()
    cluster.wait_equal()
    until_sync(lambda: linked.outcome("read_context", context=name) == (False, {"value": {"r": "new"}}))
