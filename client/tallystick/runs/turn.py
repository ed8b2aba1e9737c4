"""A turn of an agent: `async with agent.turn():`.

- A block that ends without an exception ends the turn. Otherwise it stays open, as if the program had died.
- A turn whose caller is cancelled before the block starts is ended, since nothing happened in it.
- If the caller is cancelled while the turn ends, that finishes in the background.
"""

from __future__ import annotations

from types import TracebackType
from typing import Literal, Self, TypeAlias

from tallystick._connection.undecided_advice import if_undecided
from tallystick._model.json import JSONLike, check_text, encode
from tallystick.errors import Conflict, Reason
from tallystick.runs.steps import StepRequests
from tallystick.v1 import step_pb2

OnOpen: TypeAlias = Literal["raise", "resume", "abandon"]
"""What to do with an earlier turn that is still open."""


class Turn:
    """Groups the writes of one round of work. Created by `Agent.turn`; use it with `async with`.

    The end of the block, or `end`, ends the turn. An exception leaves it open for the next call to find.
    """

    def __init__(
        self, writer: StepRequests, *, note: JSONLike, on_open: OnOpen, cause: str, timeout_s: float | None
    ) -> None:
        check_text(cause=cause)
        self._writer = writer
        self._note = note
        self._on_open = on_open
        self._cause = cause
        self._timeout_s = timeout_s
        self._seq = 0
        self._is_resumed = False
        self._is_ended = False

    async def __aenter__(self) -> Self:
        if self._seq:
            raise RuntimeError("a turn can be used only once")
        try:
            self._seq = await self._start(abandons=0)
        except Conflict as error:
            left_open = int(error.metadata.get("turn", "0"))
            if error.reason is not Reason.TURN_CONFLICT or not left_open or self._on_open == "raise":
                raise
            self._is_resumed = self._on_open == "resume"
            self._seq = left_open if self._is_resumed else await self._start(abandons=left_open)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None and not self._is_ended:
            await self.end()

    @property
    def seq(self) -> int:
        """The seq of the mutation that began the turn, which identifies it."""
        return self._seq

    @property
    def is_resumed(self) -> bool:
        """Whether this is an earlier turn that is continued."""
        return self._is_resumed

    async def end(self, note: JSONLike = None) -> None:
        """End the turn before the end of the block. `note` is stored with it.

        Raises:
            Conflict: the turn is no longer open: another client abandoned it.
            StaleOwner: another client holds the lease.
        """
        await self._end(self._seq, note)
        self._is_ended = True

    async def _end(self, turn: int, note: JSONLike = None) -> None:
        request = step_pb2.EndTurnRequest(turn=turn, note=encode(note), cause=self._cause)
        with if_undecided("End the turn again. `Conflict` then means that it has ended, perhaps by the first call."):
            await self._writer.write(lambda node: node.steps.EndTurn, request, self._timeout_s)

    async def _start(self, abandons: int) -> int:
        return await self._writer.calls.background.finish(self._send_begin(abandons), self._end, self._writer.ref.agent)

    async def _send_begin(self, abandons: int) -> int:
        request = step_pb2.BeginTurnRequest(abandons=abandons, note=encode(self._note), cause=self._cause)
        with if_undecided(
            "The turn may be open. Begin a turn again with `on_open='resume'`, which continues it if so."
        ):
            answer = await self._writer.write(lambda node: node.steps.BeginTurn, request, self._timeout_s)
        return answer.turn
