"""Bounded reads of an agent's log."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from msgspec import Struct

from tallystick import Agent, BranchInfo, DecidedMutation, LeaseInfo, NotFound, Reason
from tallystick_node.console import limits

_FIRST_CHUNK: Final = 8
_LARGEST_CHUNK: Final = 500


class Head(Struct, frozen=True):
    """The extent of a log. It changes with each event of the agent, but not if a checkpoint is deleted or pinned.

    Attributes:
        oldest: seq of the oldest state that is kept. The mutations after it are kept.
        branches: all branches of the agent, `branch` included.
    """

    branch: BranchInfo
    oldest: int
    lease: LeaseInfo
    branches: tuple[BranchInfo, ...]

    @property
    def seq(self) -> int:
        """The end of the log."""
        return self.branch.seq


async def read_head(agent: Agent, known: Head | None = None) -> Head:
    """Return the extent of a log now. An earlier result saves a call if the agent has not changed.

    Raises:
        NotFound: the agent or the branch does not exist.
    """
    branches = tuple([each async for each in agent.branches()])
    branch = next((each for each in branches if each.name == agent.branch), None)
    if branch is None:
        raise NotFound(f"agent {agent.name!r} has no branch {agent.branch!r}", reason=Reason.BRANCH_NOT_FOUND)
    if known is not None and known.branches == branches:
        oldest = known.oldest
    else:
        first = [each async for each in agent.log(limit=1)]
        oldest = min(first[0].seq - 1, branch.seq) if first else branch.seq
    return Head(branch, oldest, await agent.describe_lease(), branches)


async def take[ItemT](items: AsyncGenerator[ItemT], limit: int) -> list[ItemT]:
    """Return the first items of a listing, at least one if it has any, and close it."""
    taken = []
    async with aclosing(items):
        async for item in items:
            taken.append(item)
            if len(taken) >= limit:
                break
    return taken


async def read_range(agent: Agent, first: int, last: int) -> list[DecidedMutation]:
    """Return the mutations `first` to `last`; `first` is at least 1."""
    count = last - first + 1
    return [each async for each in agent.log(after_seq=first - 1, limit=count)] if count > 0 else []


async def read_mutation(agent: Agent, seq: int) -> DecidedMutation | None:
    """Return one mutation, or None if the log ends before it."""
    return next(iter(await read_range(agent, seq, seq)), None)


async def read_backward(agent: Agent, last: int, oldest: int) -> AsyncGenerator[DecidedMutation]:
    """Yield the mutations from `last` back to the one after `oldest`, within the limits of a search."""
    oldest = max(oldest, last - limits.SEARCHED_MUTATIONS)
    left_bytes, count = limits.SEARCHED_BYTES, _FIRST_CHUNK
    while last > oldest:
        after = max(oldest, last - count)
        chunk = []
        async with aclosing(agent.log(after_seq=after, limit=last - after)) as log:
            async for mutation in log:
                left_bytes -= size_bytes(mutation)
                if left_bytes < 0:
                    return
                chunk.append(mutation)
        for mutation in reversed(chunk):
            yield mutation
        # Large mutations come in small chunks, since a chunk that passes the limit is of no use.
        average_bytes = 1 + sum(map(size_bytes, chunk)) // (last - after)
        last, count = after, max(1, min(count * 8, _LARGEST_CHUNK, left_bytes // average_bytes))


def size_bytes(mutation: DecidedMutation) -> int:
    """Return the size of a mutation's operations and payload."""
    operations = sum(len(each.path) + len(each.value_json) for each in mutation.operations)
    return operations + len(mutation.mutation.payload_json)
