"""Each method, in each way in, refuses all callers but those with its rights. Open streams end when these are lost."""

from __future__ import annotations

import contextlib
import random
import time
from types import SimpleNamespace

import pytest
import pytest_asyncio
from cryptography.hazmat.primitives.asymmetric import ec

from tallystick import ops
from tallystick.testing.wait import eventually
from tallystick_node.api.guard.rights import RIGHTS
from tallystick_node.cli import certs
from tests.cluster.harness.access import AccessCluster, grant
from tests.cluster.harness.access_calls import (
    METHODS,
    SHARED,
    SINGLE,
    TCP,
    end_of,
    new_token,
    path_of,
    raw_client,
    request_of,
)
from tests.cluster.harness.access_methods import (
    CASES,
    IN,
    IN_NAMESPACES,
    NAMESPACE,
    ONE,
    OPEN_CONTEXT,
    PRESENCE,
    SYNC,
    TEAM,
    WATCH,
    append,
)
from tests.unit.access.audit.helpers import lines

pytestmark = pytest.mark.asyncio(loop_scope="module")

NODE = "a"
LACKING = ("lacks-0", "lacks-1", "lacks-2")
"""Each has all that a case wants but one right."""
TOKENS = {
    "granted": new_token("granted"),
    "stranger": new_token("stranger"),
    "blocked": new_token("blocked"),
    "expired": new_token("granted", expires_unix_ms=1),
    "revoked": new_token("granted"),
}
ISSUED = {key: entry for name, (_, issued) in TOKENS.items() if name != "revoked" for key, entry in issued.items()}


def _make_nameless_certificate(cluster: AccessCluster) -> None:
    """The CA has signed it, but its name would pass for a group."""
    key, subject = ec.generate_private_key(ec.SECP256R1()), certs.client_subject("x")
    subject = certs.Subject("group:admins", subject.role, (certs.general_name("localhost"),), listens=False)
    certs._write_key(cluster.certs / "client-nameless-key.pem", key)
    certificate = certs.issue(certs._authority(cluster.certs), subject, key.public_key(), 1)
    certs._write_certificate(cluster.certs / "client-nameless.pem", certificate)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory):
    """One node of three, and callers whose connections stay open while the rules change."""
    folder = tmp_path_factory.mktemp("methods")
    cluster = AccessCluster(folder, flags=["--audit"], token_ports=True)
    token_port = cluster.token_endpoint(NODE)
    _make_nameless_certificate(cluster)
    async with cluster, contextlib.AsyncExitStack() as stack:
        await cluster.wait_for_leader()
        async with cluster.connect(NAMESPACE) as admin:
            await admin.create_context(OPEN_CONTEXT)
            for watched in ("one", "team/a"):  # so that watches have a first response at once
                await admin.agent(watched).append(ops.set("/n", 1))
        await cluster.set_rules(tokens={**ISSUED, **TOKENS["revoked"][1]})
        port = cluster.endpoint(NODE)
        credentials = {
            **{name: (port, name) for name in ("granted", "stranger", "blocked", "nameless", *LACKING)},
            **{f"{name} token": (token_port, None, text) for name, (text, _) in TOKENS.items()},
            "no token": (token_port, None),
            "certificate and stranger token": (port, "granted", TOKENS["stranger"][0]),
            "certificate and revoked token": (port, "granted", TOKENS["revoked"][0]),
        }
        callers = {
            who: await stack.enter_async_context(raw_client(cluster, *each)) for who, each in credentials.items()
        }
        yield SimpleNamespace(cluster=cluster, callers=callers, token_port=token_port, audit=folder / NODE / "audit")


async def test_each_method_has_a_row_and_a_case() -> None:
    assert {path_of(name) for name in METHODS} == {path for path in RIGHTS if path.startswith("/tallystick.")}
    assert {case.method for case in CASES} == set(METHODS)


async def test_the_callers_use_all_ways_in(node) -> None:
    assert node.callers["granted"].ways == [SINGLE, SHARED, TCP]
    assert node.callers["granted token"].ways == [SINGLE, SHARED]


def _grants(case) -> list[dict]:
    grants = [grant("blocked", "admin"), grant("group:admins", "admin"), grant("stranger", IN_NAMESPACES, "strange")]
    grants += [want.grant("granted") for want in case.wants]
    for name, missing in zip(LACKING, case.wants, strict=False):
        grants += [*missing.all_but(name), *(want.grant(name) for want in case.wants if want is not missing)]
    return grants


def _refusals(case) -> dict[str, set[str]]:
    """The answers that each refused caller may get."""
    missing = {f"DENIED {want.right}" for want in case.wants}
    strangers = ("stranger", "stranger token", "certificate and stranger token") if case.wants else ()
    return {
        **{name: {f"DENIED {want.right}"} for name, want in zip(LACKING, case.wants, strict=False)},
        **dict.fromkeys(strangers, missing),
        **{name: {"UNAUTHENTICATED none"} for name in ("nameless", "no token")},
        **{name: {"UNAUTHENTICATED blocked"} for name in ("blocked", "blocked token")},
        **{name: {"UNAUTHENTICATED unknown"} for name in ("revoked token", "certificate and revoked token")},
        "expired token": {"UNAUTHENTICATED expired"},
    }


@pytest.mark.parametrize("case", CASES, ids=[case.id for case in CASES])
async def test_a_method_serves_only_callers_with_its_rights(node, case) -> None:
    assert len(case.wants) <= len(LACKING)
    requests = [request_of(case.method, **fields) for fields in case.requests]
    await node.cluster.set_rules(*_grants(case), blocked=["blocked"], tokens=ISSUED)
    before = await node.cluster.status(NODE)

    for who, expected in _refusals(case).items():
        for way, answer in (await node.callers[who].in_all_ways(case.method, requests)).items():
            assert answer.summary in expected, f"{who}, over {way}: {answer}"

    assert (await node.cluster.status(NODE)).state_digest == before.state_digest
    for who in ("granted", "granted token"):
        for way, answer in (await node.callers[who].in_all_ways(case.method, requests)).items():
            assert answer.summary == "served", f"{who}, over {way}: {answer}"


# Open streams

STREAMS = sorted(name for name, method in METHODS.items() if method.server_streaming)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def openings(node):
    """A request for each stream that keeps it open: it follows changes, or has more to send than the caller reads."""
    rng = random.Random(1)
    async with node.cluster.connect(NAMESPACE) as admin:
        payload = await admin.payloads.put(rng.randbytes(4 << 20))
        await admin.agent("one").start("unserved", id="r")
        ref = {**IN, "agent": "waiter"}
        lease = request_of("AcquireLease", agent=ref, holder="test", ttl_ms=3_600_000)
        await admin._calls.write(lambda node: node.leases.AcquireLease, lease, key="", timeout_s=None)
        for call in "holds", "waits":
            ask = request_of("AskPermit", agent=ref, epoch=1, call=call, limit="l", concurrency=1, idempotency_key=call)
            waiter = await admin._calls.write(lambda node: node.permits.AskPermit, ask, key="", timeout_s=None)
        async with admin.context("large") as large:
            for _ in range(6):
                large.text("text").append(rng.randbytes(200_000).hex())
                await large.flush()
    await node.cluster.wait_equal()
    return {
        "AppendStream": append("streamed"),
        "Backup": {},
        "FollowRun": {**ONE, "id": "r"},
        "GetPayload": {**IN, "id": bytes.fromhex(payload.id)},
        "Presence": PRESENCE,
        "Pull": {"context": {**IN, "name": "large"}},
        "ReadForRun": {"context": {**IN, "name": "large"}},
        "Sync": SYNC,
        "Watch": {**WATCH, "agent": "one"},
        "WatchChanged": {**IN, "observed": {"logs": [{"agent": "one", "seq": 999}]}},
        "WatchInbox": ONE,
        "WatchPause": ONE,
        "WatchPermit": {"agent": {**IN, "agent": "waiter"}, "number": waiter.number},
        "WatchValue": {**IN, "condition": {"name": "one", "branch": "main", "has_existed": True}},
        "WatchWork": {"work": TEAM},
    }


ALL = (grant("granted", IN_NAMESPACES, NAMESPACE), grant("granted", "backup"))


def _ended(node, method: str) -> list[dict]:
    return [line for line in lines(node.audit) if line.get("call") == method and line.get("stream") == "ended"]


@pytest.mark.long(keep=14)
@pytest.mark.parametrize("method", STREAMS)
@pytest.mark.parametrize("how", ["grant removed", "blocked", "token revoked", "token expires", "rules turned on"])
async def test_an_open_stream_ends_with_its_access(node, openings, method, how) -> None:
    cluster = node.cluster
    text, issued = new_token("granted")
    await cluster.set_rules(*ALL, mode="off" if how == "rules turned on" else "enforce", tokens=issued)
    credentials = (node.token_port, None, text) if "token" in how else (cluster.endpoint(NODE), "granted")
    async with raw_client(cluster, *credentials) as caller:
        stream = await caller.open(method, request_of(method, **openings[method]))
        await stream.read()
        ends_before = [line["id"] for line in _ended(node, method) if line["result"] in ("DENIED", "UNAUTHENTICATED")]

        if how == "token expires":
            soon_ms = int(time.time() * 1000) + 500
            await cluster.set_rules(*ALL, tokens={key: {**issued[key], "expires_unix_ms": soon_ms} for key in issued})
        elif how == "token revoked":
            await cluster.set_rules(*ALL)
        elif how == "blocked":
            await cluster.set_rules(*ALL, blocked=["granted"])
        else:
            await cluster.set_rules(grant("granted", IN_NAMESPACES, "strange"))

        async def has_ended() -> bool:
            refused = [line for line in _ended(node, method) if line["result"] in ("DENIED", "UNAUTHENTICATED")]
            return len(refused) > len(ends_before)

        await eventually(has_ended, within_s=30, what="the node ends the stream, though its client reads nothing")
        right = {"AppendStream": "write", "Backup": "backup", "WatchWork": "write"}.get(method, "read")
        why = {"blocked": "blocked", "token revoked": "unknown", "token expires": "expired"}.get(how)
        assert (await end_of(stream)).summary == (f"UNAUTHENTICATED {why}" if why else f"DENIED {right}")


async def test_a_stream_ends_whose_first_response_is_still_being_sent(node, openings) -> None:
    await node.cluster.set_rules(*ALL)
    request = request_of("GetPayload", **openings["GetPayload"])
    async with raw_client(node.cluster, node.cluster.endpoint(NODE), "granted") as caller:
        stream = await caller.open("GetPayload", request)
        await stream.initial_metadata()
        await node.cluster.set_rules()
        assert (await end_of(stream)).summary == "DENIED read"
