"""Claim an interrupted thread, so that only one answer continues it.

A claim is the lease of an agent beside the thread's checkpoints, which therefore need no epoch. The lease keeps out a
second answer while the first one runs. The check that follows it keeps out one that comes later.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Final

from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.types import ERROR, INTERRUPT, RESUME
from langgraph.types import Command

from tallystick._client import Client
from tallystick._common.shield import shield
from tallystick.errors import Conflict, Invalid, NotFound, Reason
from tallystick.integrations._stores.connection import Connection
from tallystick.integrations.langgraph.saver import interrupts, reading, values
from tallystick.integrations.langgraph.saver.names import Names, Place
from tallystick.integrations.langgraph.saver.reading import Found
from tallystick.integrations.langgraph.saver.state import Cache
from tallystick.leases.lease import Lease

TTL_S: Final = 10.0
"""The claim of a process that has died ends after this time at the latest."""

_INTERRUPT_ID: Final = re.compile(r"[0-9a-f]{32}")
_CONTINUE: Final = "If that run did not finish, continue it with `saver.resume(graph, None, config)`"


class Claim:
    """The claim of a thread for one command, and the checks of whether the thread waits for that command.

    Raises:
        Invalid: the command is neither a `Command` nor None.
    """

    def __init__(
        self, names: Names, cache: Cache, serde: SerializerProtocol, place: Place, command: Command[Any] | None
    ) -> None:
        if not isinstance(command, Command | None):
            raise Invalid(
                f"a thread is resumed with `Command(resume=answer)` or None, not with a {type(command).__name__}",
                metadata={"field": "command"},
            )
        self._names, self._cache, self._serde, self._place = names, cache, serde, place
        self._answer = None if command is None else command.resume
        self._thread = f"thread {place.thread_id!r:.100}"
        self._lease: Lease | None = None

    @property
    def has_answer(self) -> bool:
        """Whether the command answers an interrupt. Otherwise it continues a run that has stopped."""
        return self._answer is not None

    @contextmanager
    def held(self, connection: Connection) -> Iterator[None]:
        """Hold the claim during the block.

        Raises:
            Conflict: another run holds it.
        """
        try:
            connection.run(self._acquire)
            yield
        finally:
            connection.run(self._release)

    @asynccontextmanager
    async def aheld(self, connection: Connection) -> AsyncIterator[None]:
        """Do the same as `held`. The connection's thread renews the lease, so a node may block the caller's loop."""
        await connection.call(lambda _client: asyncio.sleep(0))  # a client that was passed in learns its loop
        acquired = asyncio.ensure_future(asyncio.to_thread(connection.run, self._acquire))

        async def release() -> None:
            await asyncio.gather(acquired, return_exceptions=True)
            await asyncio.to_thread(connection.run, self._release)

        try:
            await shield(acquired)
            yield
        finally:
            await shield(release())

    async def check(self, client: Client, found: Found | None, checkpoint_id: str) -> None:
        """Check that the thread's newest checkpoint waits for the answer, and that it has this id, if one is given.

        Raises:
            NotFound: the thread has no checkpoint.
            Conflict: it does not wait for it.
        """
        if found is None:
            raise NotFound(f"{self._thread} has no checkpoint to resume", metadata={"agent": self._place.agent})
        if checkpoint_id not in ("", found.id):
            raise self._refusal(f"has moved on from checkpoint {checkpoint_id} to {found.id}. Read its state again")
        if not self.has_answer:
            return
        waiting = await self._open(client, self._place, found)
        if not waiting:
            raise self._refusal(f"waits for no answer: another run has answered, or it never asked. {_CONTINUE}")
        if answered := sorted(_named(self._answer) - waiting):
            raise self._refusal(f"does not wait for an answer to interrupt {answered[0]}. Read its state again")

    def check_next(self, nodes: Sequence[object]) -> None:
        """Check that there are tasks to continue with.

        Raises:
            Conflict: there are none.
        """
        if not nodes:
            raise self._refusal("has no run to continue: its last one has finished")

    async def _acquire(self, client: Client) -> None:
        self._lease = client.agent(self._names.claim(self._place.thread_id)).lease(ttl_s=TTL_S, wait_s=0)
        try:
            await self._lease.__aenter__()
        except Conflict as error:
            raise Conflict(
                f"another run is resuming {self._thread}, so this one did not start. Read its state when that run has "
                f"ended. If its process has died, try again in {TTL_S:g} s",
                reason=Reason.LEASE_HELD,
                metadata=error.metadata,
            ) from None

    async def _release(self, _client: Client) -> None:
        if self._lease is not None:
            await self._lease.__aexit__(None, None, None)

    async def _open(self, client: Client, place: Place, found: Found) -> set[str]:
        """Return the ids of the interrupts of a checkpoint that have not taken an answer.

        A task that fails keeps its interrupt. But LangGraph would continue it with the answer that it took before,
        whatever the new one says.
        """
        with values.refusing_blocked_types():
            raised = interrupts.open_interrupts(
                (task_id, channel, values.load(self._serde, blob) if channel == INTERRUPT else None)
                for task_id, channel, blob in found.writes
            )
        runs = {(group["task"], group["channels"][0]): group.get("run") for group in found.groups}
        ids: set[str] = set()
        for task_id, own in raised.items():
            waiting = {each.id for each in own}
            if (task_id, ERROR) in runs:
                if runs[task_id, ERROR] is not None and runs[task_id, ERROR] == runs.get((task_id, RESUME)):
                    continue
                waiting = await self._open_in_subgraphs(client, place, task_id, waiting)
            ids |= waiting
        return ids

    async def _open_in_subgraphs(self, client: Client, place: Place, task_id: str, ids: set[str]) -> set[str]:
        """Return the interrupts of a failed task that its subgraphs have not answered."""
        below = [
            each
            for each, _ in await reading.places(client, self._names, place.thread_id)
            if task_id in each.ns and ":" not in each.ns.rpartition(task_id)[2]
        ]
        if not below:
            return ids
        still: set[str] = set()
        for each in below:
            if (found := await reading.get(client, self._cache, each.agent, "")) is not None:
                still |= await self._open(client, each, found)
        return ids & still

    def _refusal(self, text: str) -> Conflict:
        return Conflict(f"{self._thread} {text}", metadata={"agent": self._place.agent})


def _named(answer: object) -> set[str]:
    """Return the ids of the interrupts that an answer names, by LangGraph's rule."""
    if isinstance(answer, dict) and all(isinstance(key, str) and _INTERRUPT_ID.fullmatch(key) for key in answer):
        return set(answer)
    return set()
