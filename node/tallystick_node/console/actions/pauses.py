"""The pauses that a console holds. All tabs share them, since an agent has one pause at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from typing import Final

from tallystick import Agent, StaleOwner, TallystickError
from tallystick_node.console import limits
from tallystick_node.console.actions.refusal import NotSent
from tallystick_node.console.clients import Clients

PERSON: Final = "person"
"""The owner of a pause that lasts until someone chooses Resume. Other owners are open dialogs."""

_Key = tuple[str, str, str]


class _Held:
    """A pause from when it is asked for until its leases are released. Only `writer` can write during it."""

    def __init__(self, writer: Agent) -> None:
        self.writer = writer
        self.owners: set[Hashable] = set()
        self.threads: set[_Key] = set()
        self.is_granted = False
        self.is_ending = False
        self.error: TallystickError | None = None
        self.decided = asyncio.Event()
        self.task = asyncio.create_task(self._hold())
        self.task.add_done_callback(lambda _: self.decided.set())

    @property
    def is_lost(self) -> bool:
        """Whether it ran out, as on a laptop that slept, so that the run has continued."""
        try:
            return self.is_granted and not self.writer.epoch
        except StaleOwner:
            return True

    def end(self) -> None:
        if not self.is_ending:  # a second cancellation would interrupt the release
            self.is_ending = True
            self.task.cancel()

    async def _hold(self) -> None:
        try:
            async with self.writer.pause(wait_s=limits.PAUSE_WAIT_S):
                self.is_granted = True
                self.decided.set()
                await asyncio.Event().wait()
        except TallystickError as error:
            self.error = error


class Pauses:
    """Pauses by agent and branch. One lasts while it has an owner."""

    def __init__(self) -> None:
        self._held: dict[_Key, _Held] = {}

    async def acquire(self, clients: Clients, agent: Agent, owner: Hashable) -> Agent:
        """Pause an agent, or join its pause, and return the object that can write. `release` must follow.

        Raises:
            Conflict: `LEASE_HELD`, the agent did not pause in time, or another program has paused it.
            NotSent: the console holds too many pauses.
        """
        key = _key(agent)
        while (held := self._held.get(key)) is not None and (held.is_ending or held.is_lost or held.task.done()):
            held.end()
            await asyncio.wait([held.task])
        held = held or self._begin(clients, key)
        held.owners.add(owner)
        await held.decided.wait()
        if held.task.done():
            raise held.error or NotSent("The pause was ended meanwhile.")
        return held.writer

    def keep(self, agent: Agent, thread: Agent | None = None) -> None:
        """Let the pause that was just acquired last until `release(agent, PERSON)`. It also stands for `thread`."""
        held = self._held[_key(agent)]
        held.owners.add(PERSON)
        held.threads.add(_key(thread or agent))

    def paused_for(self, agent: Agent) -> Agent:
        """Return the agent that was paused in place of a thread, or else the agent itself."""
        return next((held.writer for held in self._held.values() if _key(agent) in held.threads), agent)

    def release(self, agent: Agent, owner: Hashable) -> None:
        """Take an owner from an agent's pause, if it is one. The run continues after the last."""
        if (held := self._held.get(_key(agent))) is not None:
            held.owners.discard(owner)
            if not held.owners:
                held.end()

    def is_kept(self, agent: Agent) -> bool:
        """Return whether a person has paused the agent, and not resumed it."""
        held = self._held.get(_key(agent))
        return held is not None and PERSON in held.owners

    def is_held(self, agent: Agent) -> bool:
        """Return whether the agent's pause has any owner."""
        held = self._held.get(_key(agent))
        return held is not None and bool(held.owners)

    def is_lost(self, agent: Agent) -> bool:
        """Return whether the agent's pause ran out."""
        held = self._held.get(_key(agent))
        return held is not None and not held.is_ending and held.is_lost

    async def close(self) -> None:
        """End all pauses, and wait until their leases are released."""
        ending = list(self._held.values())
        for held in ending:
            held.end()
        await asyncio.gather(*(held.task for held in ending), return_exceptions=True)

    def _begin(self, clients: Clients, key: _Key) -> _Held:
        if len(self._held) >= limits.PAUSES:
            raise NotSent(f"This console has paused {limits.PAUSES} agents, which is its limit. Resume one first.")
        namespace, name, branch = key
        held = self._held[key] = _Held(clients.acquire(namespace).agent(name, branch=branch))

        def forget(_: object) -> None:
            del self._held[key]
            clients.release(namespace)

        held.task.add_done_callback(forget)
        return held


def _key(agent: Agent) -> _Key:
    return agent.namespace, agent.name, agent.branch
