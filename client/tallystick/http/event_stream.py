"""An answer with server-sent events."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from tallystick._common.cancellation import cancel_all
from tallystick._model.json import dumps
from tallystick.errors import TallystickError, Unavailable
from tallystick.http import limits, problems
from tallystick.http.answers import HEADERS
from tallystick.http.sharing import ReadQueue

MEDIA_TYPE: Final = "text/event-stream"
END: Final = "end"
"""The id of a stream's last event. `EventSource` connects again after every end, and stops at the answer 204."""

type Put = Callable[[bytes], Awaitable[None]]
"""Queues a frame. If it is cancelled, the frame is not sent."""

STREAM_ROUTE: Final[dict[str, Any]] = {
    "response_class": Response,
    "responses": {
        200: {"description": "Server-sent events.", "content": {MEDIA_TYPE: {}}},
        204: {"description": "The reader has had the last event."},
    },
}
"""The options of a route that answers with a stream."""

_RECONNECT: Final = b"retry: 1000\n\n"
_KEEPALIVE: Final = b":\n\n"


def frame(event_id: object, name: str = "", data: bytes = b"") -> bytes:
    """Return an event whose data is one line. Without a name, it only moves the point at which the reader resumes."""
    lines = [] if event_id is None else [f"id: {event_id}\n".encode()]
    if name:
        lines += [f"event: {name}\ndata: ".encode(), data, b"\n"]
    return b"".join((*lines, b"\n"))


class EventStream(Response):
    """Sends the frames of `produce` until it returns or the reader leaves.

    The status waits for the first frame, so that a refusal has its own status. A later error is sent as an event.

    Args:
        check: raises if the reader has lost its permission.
        reads: the stream waits for its first frame for as long as the nodes answer these.
    """

    media_type = MEDIA_TYPE

    def __init__(
        self,
        produce: Callable[[Put], Coroutine[Any, Any, None]],
        check: Callable[[], Awaitable[object]],
        reads: ReadQueue,
    ) -> None:
        self.status_code, self.background = 200, None
        self.init_headers({**HEADERS, "X-Accel-Buffering": "no"})  # Otherwise nginx holds the events back.
        self._produce, self._check, self._reads = produce, check, reads
        self._frames: asyncio.Queue[bytes | Exception | None] = asyncio.Queue(limits.UNSENT_FRAMES)
        self._has_begun = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve the stream."""
        sending = asyncio.create_task(self._send_frames(scope, receive, send))
        leaving = asyncio.create_task(until_disconnected(receive))
        tasks = [
            sending,
            leaving,
            *(asyncio.create_task(self._ending(each)) for each in (self._fill, self._keep_alive)),
        ]
        try:
            await asyncio.wait((sending, leaving), return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_all(tasks)

    async def _fill(self) -> None:
        await self._produce(self._frames.put)

    async def _keep_alive(self) -> None:
        while True:
            answered = self._reads.answered
            await asyncio.sleep(limits.START_S)
            if self._has_begun:
                break
            if self._reads.answered == answered:
                raise Unavailable(f"a stream has reached no node within {limits.START_S:g} s")
            await self._check()
        while True:
            await self._check()
            await self._frames.put(_KEEPALIVE)
            await asyncio.sleep(limits.KEEPALIVE_S)

    async def _ending(self, work: Callable[[], Awaitable[None]]) -> None:
        """Queue the end or the error of some work, behind the frames that are queued already."""
        try:
            await work()
        except Exception as error:  # noqa: BLE001 - the sender reports it
            await self._frames.put(error)
        else:
            await self._frames.put(None)

    async def _send_frames(self, scope: Scope, receive: Receive, send: Send) -> None:
        item = await self._frames.get()
        self._has_begun = True
        # `EventSource` gives up at any status but 200, so a temporary failure is sent as an event.
        if isinstance(item, Exception) and not isinstance(item, Unavailable):
            await problems.response_to(item)(scope, receive, send)
            return
        await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
        await send({"type": "http.response.body", "body": _RECONNECT, "more_body": True})
        while isinstance(item, bytes):
            await send({"type": "http.response.body", "body": item, "more_body": True})
            item = await self._frames.get()
        await send({"type": "http.response.body", "body": b"" if item is None else _problem_frame(item)})


def failed_stream(error: Unavailable) -> Response:
    """Return a stream that has only this error. Unlike after the status 503, `EventSource` then connects again."""
    return Response(_RECONNECT + _problem_frame(error), headers=HEADERS, media_type=MEDIA_TYPE)


def _problem_frame(error: Exception) -> bytes:
    """Return an error as an event. It has no id, so a reader that connects again continues, or gets the status."""
    if not isinstance(error, problems.HANDLED):  # Its text may be internal, so only the log gets it.
        problems.logger.error("a stream has failed", exc_info=error)
        error = TallystickError("a stream has ended with an unexpected error")
    return frame(None, "problem", dumps(problems.problem_of(error)))


async def until_disconnected(receive: Receive) -> None:
    """Wait until the other side has closed the connection."""
    while (await receive())["type"] != "http.disconnect":
        pass
