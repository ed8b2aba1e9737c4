"""The endpoints of a cluster, and the choice of the next one.

- Writes and linearizable reads go to the leader, if it is known and healthy; else to any node, which forwards them.
- Other reads and watches stay with one node, chosen at random, until it fails. This spreads the clients, and lets each
  see states in order.
- A failed endpoint is avoided for a while. If all are, the one that is available first is used.
- Leaders named by nodes are added, up to `MAX_ENDPOINTS` endpoints in total. None is removed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random
from typing import Final

import grpc

from tallystick._rpc.endpoint import Endpoint, parse_address
from tallystick.errors import Invalid

MAX_ENDPOINTS: Final = 32


class Endpoints:
    """The known endpoints, their health, and the leader.

    Args:
        pinned: use only the given endpoints, whichever node leads.
    """

    def __init__(
        self, addresses: Iterable[str], make: Callable[[str], Endpoint], rng: Random, *, pinned: bool = False
    ) -> None:
        self._make = make
        self._pinned = pinned
        self._known: dict[str, Endpoint] = {}
        self._leader: Endpoint | None = None
        self._leader_address = ""
        for address in addresses:
            self._known.setdefault(address, make(address))
        if not self._known:
            raise Invalid("at least one endpoint is required", metadata={"field": "endpoints"})
        if len(self._known) > MAX_ENDPOINTS:
            raise Invalid(f"too many endpoints; the maximum is {MAX_ENDPOINTS}", metadata={"field": "endpoints"})
        self._order = list(self._known.values())
        rng.shuffle(self._order)
        self._turn = 0
        self._intercept: Callable[[grpc.aio.Channel], grpc.aio.Channel] | None = None

    def all(self) -> list[Endpoint]:
        """Return all known endpoints, the given ones first."""
        return list(self._known.values())

    def intercept(self, wrap: Callable[[grpc.aio.Channel], grpc.aio.Channel]) -> None:
        """Wrap each channel that is opened from now on, also of endpoints that are added later. For the test kit."""
        self._intercept = wrap
        for endpoint in self._known.values():
            endpoint.intercept = wrap

    def __contains__(self, address: str) -> bool:
        return address in self._known

    def for_leader(self, now_s: float) -> Endpoint:
        """Return the endpoint for a write."""
        leader = self._leader
        if leader is not None and leader.backoff_until_s <= now_s:
            return leader
        return self.for_any(now_s)

    def for_any(self, now_s: float) -> Endpoint:
        """Return the endpoint for a request that any node can answer."""
        current = self._order[self._turn]
        if current.backoff_until_s <= now_s:
            return current
        for step in range(len(self._order)):
            endpoint = self._order[(self._turn + step) % len(self._order)]
            if endpoint.backoff_until_s <= now_s:
                self._turn = (self._turn + step) % len(self._order)
                return endpoint
        return min(self._order, key=lambda endpoint: endpoint.backoff_until_s)

    def move_to(self, endpoint: Endpoint) -> None:
        """Send requests that any node can answer to an endpoint that has just answered."""
        endpoint.succeeded()
        self._turn = self._order.index(endpoint)

    def get(self, address: str) -> Endpoint | None:
        """Return the endpoint of an address, adding it if it is new. None: there are too many."""
        known = self._known.get(address)
        if known is None and len(self._known) < MAX_ENDPOINTS:
            known = self._known[address] = self._make(address)
            known.intercept = self._intercept
            self._order.append(known)
        return known

    def learn_leader(self, address: str) -> None:
        """Record the leader's endpoint, as named by a node; "" means unknown."""
        if not address or address == self._leader_address or self._pinned:
            return
        try:
            leader = self.get(parse_address(address))
        except Invalid:  # the address comes from a node's configuration, so the caller can't fix it
            leader = None
        if leader is not None:
            self._leader, self._leader_address = leader, address

    def forget_leader(self, endpoint: Endpoint) -> None:
        """Forget the leader if it was this endpoint, which failed or no longer leads."""
        if self._leader is endpoint:
            self._leader, self._leader_address = None, ""

    async def close(self) -> None:
        """Close all channels."""
        for endpoint in self.all():
            await endpoint.close()
