"""Serves one Yjs client on a WebSocket: merges its edits, and sends it those of others.

- The protocol has no acknowledgements, so a Yjs client never learns whether an edit is durable.
- Close codes 4400 to 4499 make a stock client stop; after 4500 to 4599 it reconnects.
- Edits that have arrived are merged even if the client has disconnected meanwhile.
- A client disconnects after 30 s of silence, and removes others whose presence it hasn't received for 30 s. So all
  presence data is sent every `ALIVE_S`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Hashable
from contextlib import suppress
from typing import Final

from websockets.asyncio.server import ServerConnection
from websockets.exceptions import ConnectionClosed

from tallystick.errors import Denied, Invalid, NotFound, QuotaExceeded, Reason, Refused, TallystickError
from tallystick.v1 import context_pb2
from tallystick_node.contexts.limits import YJS_REFUSED_CLIENTS, YJS_REFUSED_S
from tallystick_node.contexts.services.update_pipeline import PendingUpdates
from tallystick_node.contexts.yjs.messages import (
    BadMessageError,
    Kind,
    awareness_message,
    diff_message,
    read_awareness,
    read_message,
    state_vector_message,
    update_message,
)
from tallystick_node.contexts.yjs.room import RemoteEdit, Room

log: Final = logging.getLogger(__name__)

ALIVE_S: Final = 10.0
_REASON_BYTES: Final = 120  # a close frame holds up to 123 bytes

_CLOSE_CODES: Final[tuple[tuple[type[Exception], int], ...]] = (
    (BadMessageError, 4400),
    (NotFound, 4404),
    (Denied, 4403),
    (QuotaExceeded, 4413),
    (Invalid, 4422),
    (Refused, 4409),
    (TallystickError, 4503),
)


def close_code(error: TallystickError | BadMessageError) -> int:
    """Return the close code for an error: 44xx makes a stock client stop, 4503 makes it reconnect."""
    if isinstance(error, Denied) and error.reason is Reason.BEHIND:  # its token may be valid
        return 4503
    return next(code for kind, code in _CLOSE_CODES if isinstance(error, kind))


async def serve_client(socket: ServerConnection, room: Room) -> None:
    """Serve a client until it disconnects. After an error, the caller closes the socket with `refuse`.

    Raises:
        TallystickError: the document refused an edit or is gone.
        BadMessageError: the client broke the protocol.
    """
    pending = PendingUpdates()
    try:
        async with asyncio.TaskGroup() as group:
            senders = [group.create_task(send(socket, room)) for send in (_send_changes, _keep_alive)]
            group.create_task(_listen(socket, room, pending))
            await _merge(socket, room, pending)
            for sender in senders:
                sender.cancel()
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def refuse(socket: ServerConnection, error: TallystickError | BadMessageError) -> None:
    """Close the socket with the code and text of an error."""
    reason = f"{error.reason}: {error.message}" if isinstance(error, TallystickError) else str(error)
    await socket.close(close_code(error), reason.encode()[:_REASON_BYTES].decode(errors="ignore"))


async def _listen(socket: ServerConnection, room: Room, pending: PendingUpdates) -> None:
    await _send(socket, state_vector_message(await room.state_vector()))
    await _send(socket, awareness_message(room.presences()))
    with suppress(ConnectionClosed):
        async for data in socket:
            if isinstance(data, str):
                raise BadMessageError("text message received; only binary messages are supported")
            message = read_message(data)
            match message.kind:
                case Kind.STATE_VECTOR:
                    await _send(socket, diff_message(await room.diff(message.payload)))
                case Kind.UPDATE:
                    await pending.put(context_pb2.SyncUpdate(update=message.payload))
                case Kind.AWARENESS:
                    with suppress(Refused):  # the document can be used without presence
                        room.present(read_awareness(message.payload))
                case Kind.QUERY_AWARENESS:
                    await _send(socket, awareness_message(room.presences()))
                case Kind.OTHER:
                    continue
    pending.end()


async def _merge(socket: ServerConnection, room: Room, pending: PendingUpdates) -> None:
    while messages := await pending.take():
        if not await room.merge([message.update for message in messages]):
            await _send(socket, state_vector_message(await room.state_vector()))  # requests the missing edits


async def _send_changes(socket: ServerConnection, room: Room) -> None:
    async for changes in room.changes():
        if isinstance(changes, RemoteEdit):
            await _send(socket, update_message(changes.update))
        else:
            await _send(socket, awareness_message(changes.states))


async def _keep_alive(socket: ServerConnection, room: Room) -> None:
    while True:
        await asyncio.sleep(ALIVE_S)
        await _send(socket, awareness_message(room.presences()))


async def _send(socket: ServerConnection, message: bytes) -> None:
    with suppress(ConnectionClosed):  # `_listen` notices it after the last message of the client
        await socket.send(message)


class RecentRefusals:
    """Close codes 44xx of the last `YJS_REFUSED_S` seconds, by client and document."""

    def __init__(self) -> None:
        self._refused: OrderedDict[Hashable, tuple[float, int]] = OrderedDict()

    def add(self, client: Hashable, code: int, now_s: float) -> None:
        """Record a close code, unless it asks the client to reconnect."""
        if code // 100 != 44:
            return
        self._refused[client] = now_s + YJS_REFUSED_S, code
        self._refused.move_to_end(client)
        if len(self._refused) > YJS_REFUSED_CLIENTS:
            self._refused.popitem(last=False)

    def code_of(self, client: Hashable, now_s: float) -> int | None:
        """Return the close code of a client that was refused recently, or None."""
        until_s, code = self._refused.get(client, (now_s, 0))
        return code if now_s < until_s else None
