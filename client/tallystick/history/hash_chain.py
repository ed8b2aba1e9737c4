"""Verify the hash chain of a log from its oldest kept state. Changing a byte of a mutation changes all later hashes.

The hash of a mutation is SHA-256 over: the previous hash (nothing at seq 1), seq (u64), time in ms (u64), the length of
the actor (u32), the actor in UTF-8, and the mutation's bytes as committed; numbers are big-endian. The nodes have their
own implementation, so that this check does not share their errors.
"""

from __future__ import annotations

import contextlib
import hashlib
import struct
from typing import Final

from tallystick._model.log import DecidedMutation, StateDigest
from tallystick.errors import Corrupt
from tallystick.history.agent_like import AgentLike as Agent  # the name that the reference shows

_HEAD: Final = struct.Struct(">QQI")


class Chain:
    """A position in the hash chain of a log.

    Example:
        first = await oldest_kept_state(agent)
        chain = Chain() if first is None else Chain(seq=first.seq, head=first.hash)
        async for mutation in agent.log(raw=True):
            chain.follow(mutation)
        assert chain.head == (await agent.state_digest()).hash

    Attributes:
        seq, head: seq and hash of the last verified mutation; 0 and b"" before the first.
    """

    def __init__(self, *, seq: int = 0, head: bytes = b"") -> None:
        self.seq = seq
        self.head = head

    def follow(self, mutation: DecidedMutation) -> None:
        """Verify the next mutation, which must have its `raw` bytes.

        Raises:
            Corrupt: the mutation is not the committed one that follows; the seq is in the metadata.
        """
        actor = mutation.actor.encode()
        if mutation.seq != self.seq + 1:
            raise _broken(mutation.seq, f"seq {self.seq + 1} is missing")
        head = _HEAD.pack(mutation.seq, mutation.time_unix_ms, len(actor))
        found = hashlib.sha256(b"".join((self.head, head, actor, mutation.raw))).digest()
        if found != mutation.hash:
            raise _broken(mutation.seq, "the hash chain breaks here")
        self.seq, self.head = mutation.seq, found


def _broken(seq: int, why: str) -> Corrupt:
    return Corrupt(f"{why}: the mutation at seq {seq} differs from the committed one", metadata={"seq": str(seq)})


async def oldest_kept_state(agent: Agent, *, timeout_s: float | None = None) -> StateDigest | None:
    """Return the point after which the log has all its mutations; None if it is complete.

    Example:
        first = await oldest_kept_state(agent)
        chain = Chain() if first is None else Chain(seq=first.seq, head=first.hash)

    Raises:
        NotFound: the agent does not exist.
        Compacted: the log was compacted meanwhile: call it again.
    """
    async with contextlib.aclosing(agent.log(timeout_s=timeout_s)) as log:
        first = await anext(log, None)
    if first is not None:
        return await agent.state_digest(seq=first.seq - 1, timeout_s=timeout_s) if first.seq > 1 else None
    head = await agent.state_digest(timeout_s=timeout_s)  # a new branch without mutations, whose parent's were removed
    return head if head.seq else None


beginning = oldest_kept_state
"""The same as `oldest_kept_state`."""
