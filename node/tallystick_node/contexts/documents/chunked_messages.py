"""Transfers of content that is too large for one message, in both directions.

- Each direction is limited in number and bytes. Transfers expire after `HANDLE_S` without a request.
- The document store chooses the handles of responses, the caller those of uploads.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable

from tallystick._generated import worker_pb2
from tallystick.errors import Invalid, Overloaded, Reason
from tallystick_node.contexts import limits
from tallystick_node.contexts.documents import limits as own


class _Transfer:
    __slots__ = ("data", "until_s")

    def __init__(self, data: bytes | bytearray, until_s: float) -> None:
        self.data = data
        self.until_s = until_s


class _Table:
    """Data by handle."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._transfers: dict[int, _Transfer] = {}
        self._size_bytes = 0

    def reserve(self, size_bytes: int) -> None:
        """Remove expired transfers. Raises Overloaded if there is no space for that many more bytes."""
        now_s = self._clock()
        for handle in [handle for handle, held in self._transfers.items() if held.until_s <= now_s]:
            self.drop(handle)
        if len(self._transfers) >= own.HANDLES or self._size_bytes + size_bytes > own.HANDLES_BYTES:
            raise Overloaded("too many large transfers are in progress; retry", reason=Reason.OVERLOADED)

    def get(self, handle: int) -> bytes | bytearray | None:
        held = self._transfers.get(handle)
        if held is None:
            return None
        held.until_s = self._clock() + own.HANDLE_S
        return held.data

    def put(self, handle: int, data: bytes | bytearray) -> None:
        self._transfers[handle] = _Transfer(data, self._clock() + own.HANDLE_S)
        self._size_bytes += len(data)

    def grow(self, handle: int, data: bytes) -> None:
        held = self._transfers[handle]
        assert isinstance(held.data, bytearray)  # noqa: S101 - for the type
        held.data += data
        held.until_s = self._clock() + own.HANDLE_S
        self._size_bytes += len(data)

    def drop(self, handle: int) -> bytes | bytearray | None:
        held = self._transfers.pop(handle, None)
        if held is None:
            return None
        self._size_bytes -= len(held.data)
        return held.data


class ChunkedResponses:
    """Responses that the caller fetches in parts."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._table = _Table(clock)
        self._handles = itertools.count(1)

    def first(self, data: bytes) -> worker_pb2.Data:
        """Return the first part, with a handle if there are more. Raises Overloaded."""
        if len(data) <= limits.PART_BYTES:
            return worker_pb2.Data(data=data, size_bytes=len(data))
        self._table.reserve(len(data))
        handle = next(self._handles)
        self._table.put(handle, data)
        return worker_pb2.Data(data=data[: limits.PART_BYTES], size_bytes=len(data), handle=handle)

    def part(self, part: worker_pb2.Part) -> worker_pb2.Data:
        """Return another part; the last one releases the handle. Raises Overloaded if the transfer has expired."""
        if part.drop:
            self._table.drop(part.handle)
            return worker_pb2.Data()
        data = self._table.get(part.handle)
        if data is None:
            raise Overloaded("the content was not fetched in time; retry", reason=Reason.OVERLOADED)
        end = part.offset + limits.PART_BYTES
        found = worker_pb2.Data(data=bytes(data[part.offset : end]), size_bytes=len(data), handle=part.handle)
        if end >= len(data):
            self._table.drop(part.handle)
            found.handle = 0
        return found


class ChunkedRequests:
    """Updates that the caller uploads in parts."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._table = _Table(clock)

    def stage(self, stage: worker_pb2.Stage) -> None:
        """Add a part to an upload. Raises Overloaded; Invalid: TOO_LARGE."""
        if stage.drop:
            self._table.drop(stage.handle)
            return
        held = self._table.get(stage.handle)
        self._table.reserve(len(stage.data))
        if held is None:
            self._table.put(stage.handle, bytearray(stage.data))
            return
        if len(held) + len(stage.data) > own.DIFF_BYTES:
            self._table.drop(stage.handle)
            raise Invalid(f"more than {own.DIFF_BYTES} bytes in one transfer", reason=Reason.TOO_LARGE)
        self._table.grow(stage.handle, stage.data)

    def take(self, handle: int) -> bytes:
        """Remove and return a complete upload. Raises Overloaded if it has expired."""
        data = self._table.drop(handle)
        if data is None:
            raise Overloaded("the uploaded content has expired: upload it again", reason=Reason.OVERLOADED)
        return bytes(data)
