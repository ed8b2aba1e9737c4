"""Lets the edits that runs make to one document take turns. The leader keeps the turns, in memory.

A turn begins before the run reads the document, and ends once a majority has its edit. Each turn has a new token. A
token is valid until the turn ends, another turn begins or the leader changes, and is never valid again after that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from msgspec import Struct, field

from tallystick._generated import peer_pb2
from tallystick_node.contexts.limits import TURN_DOCUMENTS, TURN_S, TURN_WAIT_S


class _Turn(Struct):
    token: bytes = b""
    holder: str = ""
    """The client that may replace this turn, which is none once its edit is on the way."""
    until_s: float = 0.0
    queue: asyncio.Lock = field(default_factory=asyncio.Lock)
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Turns:
    """The turns on one node.

    Args:
        led_term: returns the term in which this node is the leader, or 0 if it isn't.
    """

    def __init__(self, led_term: Callable[[], int], random_bytes: Callable[[int], bytes]) -> None:
        self._led_term, self._random_bytes = led_term, random_bytes
        self._term = 0
        self._turns: dict[bytes, _Turn] = {}

    async def answer(self, guid: bytes, request: peer_pb2.TurnRequest) -> bytes:
        """Carry out a request. Return the token of the asker's turn, which is empty if it has none."""
        if (term := self._led_term()) != self._term:
            self._term, self._turns = term, {}
        if not term:
            return b""
        if request.begin:
            return await self._begin(guid, request.begin)
        turn = self._turns.get(guid)
        if turn is None or not turn.token or turn.token != (request.renew or request.end):
            return b""
        turn.holder, turn.until_s = "", _now_s() + TURN_S
        if request.end:
            turn.token, turn.until_s = b"", 0.0
            turn.ended.set()
        return turn.token

    async def _begin(self, guid: bytes, holder: str) -> bytes:
        turn = self._turns.pop(guid, _Turn())
        self._turns[guid] = turn
        if len(self._turns) > TURN_DOCUMENTS:
            del self._turns[next(iter(self._turns))]
        if turn.holder != holder:
            try:
                async with asyncio.timeout(TURN_WAIT_S), turn.queue:
                    while turn.until_s > _now_s():
                        turn.ended.clear()
                        await turn.ended.wait()
            except TimeoutError:
                return b""
        turn.token, turn.holder, turn.until_s = self._random_bytes(16), holder, _now_s() + TURN_S
        return turn.token


def _now_s() -> float:
    return asyncio.get_running_loop().time()
