"""Finds out whether the node of a context's stream is cut off from the majority, and which node to use instead.

A node that is cut off, or was removed, still accepts edits, and its stream is as quiet as that of a document that
nobody edits. So the client asks the node when it last had contact with a leader. All streams of a client share the
answers.
"""

from __future__ import annotations

import asyncio
import enum
from typing import Final, NamedTuple

from tallystick._common.call_limits import CUT_OFF_S
from tallystick._connection.calls import AttemptError, Calls
from tallystick._connection.endpoint import Endpoint
from tallystick._connection.retry import ATTEMPT_S
from tallystick._connection.watch import ask_for_contact, find_node_with_leader
from tallystick._util.routines import routine

CHECK_EVERY_S: Final = 4.0
"""Interval at which a client checks a node at which it has contexts open."""


class Contact(enum.Enum):
    """Result of checking a node."""

    HAS_LEADER = enum.auto()
    BETTER_NODE = enum.auto()  # it has no leader, or does not answer, but another node has one
    NO_MAJORITY = enum.auto()  # no node in reach is known to have a leader


class AwaitsCheck(NamedTuple):
    """The routine of a task that sleeps until it checks a node."""

    contacts: LeaderContacts
    endpoint: Endpoint


class LeaderContacts:
    """What one client knows about the contact of its nodes with the leader."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._checked: dict[Endpoint, tuple[float, Contact]] = {}  # limited by the number of endpoints

    async def until_better_node(self, endpoint: Endpoint, age_ms: int = 0) -> None:
        """Return once a stream should leave this node. `Endpoints.for_any` then names the better one.

        Args:
            age_ms: time since the node's last contact with a leader, if the stream's first answer has it.
        """
        pause_s = 0.0 if age_ms >= CUT_OFF_S * 1000 else CHECK_EVERY_S
        while True:
            with routine(AwaitsCheck(self, endpoint)):
                await asyncio.sleep(pause_s)
            if len(self._calls.endpoints.all()) > 1 and await self._recent(endpoint) is Contact.BETTER_NODE:
                return
            pause_s = CHECK_EVERY_S

    async def check(self, endpoint: Endpoint) -> Contact:
        """Ask the node now, and the others if it has no leader. A recent `NO_MAJORITY` is returned without asking."""
        if self._known(endpoint) is Contact.NO_MAJORITY:
            return Contact.NO_MAJORITY
        contact = await self._ask(endpoint)
        self._checked[endpoint] = self._calls.runtime.clock(), contact
        return contact

    async def _recent(self, endpoint: Endpoint) -> Contact:
        if (known := self._known(endpoint)) is not None:
            return known
        self._checked[endpoint] = self._calls.runtime.clock(), Contact.HAS_LEADER  # other streams don't ask meanwhile
        return await self.check(endpoint)

    def _known(self, endpoint: Endpoint) -> Contact | None:
        checked = self._checked.get(endpoint)
        is_recent = checked is not None and self._calls.runtime.clock() - checked[0] < CHECK_EVERY_S / 2
        return checked[1] if checked is not None and is_recent else None

    async def _ask(self, endpoint: Endpoint) -> Contact:
        try:
            if await ask_for_contact(self._calls, endpoint, ATTEMPT_S):
                return Contact.HAS_LEADER
        except AttemptError:
            pass  # a node that is frozen or unreachable is no better than one that is cut off
        other = await find_node_with_leader(self._calls, endpoint)
        if other is None:
            return Contact.NO_MAJORITY
        self._calls.endpoints.move_to(other)
        return Contact.BETTER_NODE
