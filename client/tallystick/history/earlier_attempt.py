"""Idempotency keys of writes that the client computes from the state: an undo, a merge, a save, a rollback.

The nodes recognize a repeated request, but the repetition of such a call is another request: after an undo, the next
change is the one to undo. So the mutations carry an id that is made of the key and of what the call was asked to do,
and a repetition looks for that id in the log. The nodes still refuse the key for a second append.

Other writes leave nothing in which a key could be found: an answer, whose question's log is soon deleted, the deletion
of a team checkpoint, and the registration of a schema. Their key is made by the call and contains a pin, which says
what the first attempt meant. A repetition then cannot change a later object of the same name.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing
from copy import replace
from typing import Final

from msgspec import Struct

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, JSONLike, check_text, encode
from tallystick._model.log import Appended, Consistency, DecidedMutation, Mutation
from tallystick.errors import Compacted, Invalid, NotFound, Reason, TallystickError
from tallystick.history.agent_like import AgentLike

SEARCHED: Final = 1024
"""Number of the newest mutations in which an earlier attempt is looked for."""
SEARCHED_AT_MOST: Final = 64_000
"""That number once the nodes have said that they know the key."""
_ID_BYTES: Final = 16

WITH_PINNED_KEY: Final = (
    'Repeat the call with the same arguments and with the key in `error.metadata["idempotency_key"]`.'
)
"""The advice of an `Undecided` that names a key with a pin."""


class KeyedWrite(Struct, frozen=True):
    """The idempotency key of a call, and the id of the mutations that it appends."""

    key: str
    id: bytes

    @classmethod
    def of(cls, key: str, *request: JSONLike) -> KeyedWrite:
        """Return the write that a call with this key and these arguments makes."""
        return cls(key, hashlib.sha256(encode([key, *request])).digest()[:_ID_BYTES])

    def marked(self, mutations: Iterable[Mutation]) -> list[Mutation]:
        """Return the mutations with the id."""
        return [replace(each, id=self.id) for each in mutations]

    async def find(
        self, agent: AgentLike, timeout_s: float | None, refusal: TallystickError | None = None, *, is_far: bool = False
    ) -> Appended | None:
        """Return the append of an earlier attempt, or None.

        Args:
            refusal: the error with which this attempt ended.
            is_far: search as far back as for a key that the node has recognized.
        """
        reach = SEARCHED_AT_MOST if is_far or (refusal and refusal.reason is Reason.KEY_REUSED) else SEARCHED
        try:
            head = await agent.state_digest(consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
        except NotFound:
            return None
        return await self.find_after(
            lambda seq: agent.log(after_seq=seq, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s),
            max(0, head.seq - reach),
        )

    async def find_after(
        self, read_log: Callable[[int], AsyncGenerator[DecidedMutation]], after_seq: int
    ) -> Appended | None:
        """Return the append of an earlier attempt among the mutations after a seq, or None."""
        while True:
            try:
                async with aclosing(read_log(after_seq)) as log:
                    return await self._find_in(log)
            except Compacted as error:  # retention removed some of them: search the rest
                after_seq = max(after_seq + 1, int(error.metadata["oldest_seq"]))

    async def _find_in(self, log: AsyncGenerator[DecidedMutation]) -> Appended | None:
        last = None
        async for each in log:
            if each.mutation.id == self.id:
                last = each
            elif last is not None:
                break
        if last is None:
            return None
        return Appended(
            last.seq - last.append_index, last.seq, last.hash, last.revision, last.time_unix_ms, replayed=True
        )


def pinned_key(pin: str, *request: JSON) -> str:
    """Return the key for `Undecided` to name, which only a call with the same `request` accepts."""
    return f"{pin}:{digest_of([pin, *request])}"


def pin_in(key: str, *request: JSON) -> str:
    """Return the pin in a key that `pinned_key` has made.

    Raises:
        Invalid: it is another key, which could not keep the call from having a second effect.
    """
    check_text(idempotency_key=key)
    pin = key.rpartition(":")[0]
    if key != pinned_key(pin, *request):
        raise Invalid(
            "this call takes only the idempotency key that its own `Undecided` has named",
            metadata={"field": "idempotency_key"},
            advice="Leave the key out at first. After `Undecided`, repeat the call with the same arguments and with "
            'the key in `error.metadata["idempotency_key"]`.',
        )
    return pin
