"""CPU time that the guard adds to an append, on the event loop: `python -m tests.benchmarks.guard_cpu`."""

from __future__ import annotations

import asyncio
import json
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace

import grpc

from tallystick.v1 import state_pb2
from tallystick_node.access.active_rules import RECHECK, ActiveRules
from tallystick_node.access.authentication import Authenticator
from tallystick_node.access.guard import Guard
from tallystick_node.api.calls import CallContext, Caller
from tallystick_node.api.guard.handlers import GuardedMethods, principal_of
from tests.cluster.harness.access import grant, make_certs
from tests.unit.access.audit.helpers import running

CALLS, ROUNDS = 2000, 15
REQUEST = state_pb2.AppendRequest(agent={"namespace": "crm", "agent": "ann/1"})
RULES = {"format": 1, "mode": "enforce", "grants": [grant("*", "write", "crm", agents=["{me}/*"])]}


async def _append(_request, _context) -> None:
    if (recheck := RECHECK.get()) is not None:
        recheck()


async def _least_us(handle, make_context) -> float:
    rounds = []
    for _ in range(ROUNDS):
        started_s = time.thread_time()
        for _ in range(CALLS):
            await handle(REQUEST, make_context())
        rounds.append(time.thread_time() - started_s)
        await asyncio.sleep(0.05)  # the audit log writes its queue
    return min(rounds) / CALLS * 1e6


async def _measure(context, folder: Path) -> None:
    """Runs inside a real call, whose context has a client certificate."""
    with running(folder / "data") as log:
        for name, has_rules, audit in (("no rules", False, None), ("rules", True, None), ("rules, audit", True, log)):
            active = ActiveRules()
            active.update(int(has_rules), json.dumps(RULES).encode())
            guard = Guard(active, Authenticator(active), audit)
            server = SimpleNamespace(add_generic_rpc_handlers=id, add_registered_method_handlers=lambda *_: None)
            methods, handlers = GuardedMethods(server, guard), {"Append": grpc.unary_unary_rpc_method_handler(_append)}
            methods.add_registered_method_handlers("tallystick.v1.StateService", handlers)
            (method,), caller = methods.unary.values(), Caller(context, principal_of(guard, context))
            added = [
                await _least_us(method.handle, make) - await _least_us(_append, make)
                for make in (lambda caller=caller: CallContext(caller, 0.0), lambda: context)
            ]
            print(f"{name:13} shared connection {added[0]:5.1f} us   gRPC call {added[1]:5.1f} us")


async def main(folder: Path) -> None:
    async def handle(_request, context) -> bytes:
        await _measure(context, folder)
        return b""

    make_certs(folder, "ann")
    ca, *pems = (
        (folder / f"{name}.pem").read_bytes() for name in ("ca", "node-a-key", "node-a", "client-ann-key", "client-ann")
    )
    server = grpc.aio.server()
    handler = grpc.method_handlers_generic_handler("b", {"M": grpc.unary_unary_rpc_method_handler(handle)})
    server.add_generic_rpc_handlers((handler,))
    port = server.add_secure_port(
        "127.0.0.1:0", grpc.ssl_server_credentials([(pems[0], pems[1])], ca, require_client_auth=True)
    )
    await server.start()
    async with grpc.aio.secure_channel(f"127.0.0.1:{port}", grpc.ssl_channel_credentials(ca, *pems[2:])) as channel:
        await channel.unary_unary("/b/M")(b"")
    await server.stop(None)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(main(Path(temporary)))
