"""The name of a client on the HTTP port with TLS."""

from __future__ import annotations

from pathlib import Path

import pytest
from websockets.asyncio.client import connect
from websockets.asyncio.server import ServerConnection, serve

from tallystick._connection.tls import TLS, ssl_context
from tallystick_node.config.values import TLSConfig
from tallystick_node.runtime.yjs_and_metrics_port import _actor, _ssl
from tests.unit.client.rpc.test_tls import self_signed


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize(("names", "actor"), [(["ann.client.tallystick"], "ann"), ([], "test")])
async def test_the_san_counts_then_the_cn_and_never_the_query(tmp_path: Path, names: list[str], actor: str) -> None:
    async def answer(socket: ServerConnection) -> None:
        await socket.send(_actor(socket, socket.request))

    file = tmp_path / "all.pem"
    file.write_bytes(b"".join(self_signed(0, *names)))
    context = _ssl(TLSConfig(*[file] * 6), needs_certificate=True)
    async with serve(answer, "127.0.0.1", 0, ssl=context, open_timeout=60) as server:
        url = f"wss://127.0.0.1:{server.sockets[0].getsockname()[1]}/?actor=other"
        async with connect(url, ssl=ssl_context(TLS(file, file, file)), proxy=None, open_timeout=60) as client:
            assert await client.recv() == actor
