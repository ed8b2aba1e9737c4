"""Environment of a simulated client: its clock, randomness, keys and channels come from the simulation."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Final, cast

import grpc

from tallystick._rpc.environment import Transport
from tallystick_node.sim.channel import SimChannel
from tallystick_node.sim.host import UNIX_START_MS
from tallystick_node.sim.network import CLIENTS, Network

_NOWHERE: Final = "nowhere:1"
"""An address without a listener."""


class SimEnvironment:
    """Implements `tallystick._rpc.environment.Environment`.

    Args:
        only: the one address that the client reaches; empty: all.
    """

    def __init__(self, network: Network, place: str, rng: random.Random, identity: str = "", only: str = "") -> None:
        self._network = network
        self._place = place
        self._identity = identity
        self._only = only
        self.rng = rng
        self.transport = Transport.TCP if place == CLIENTS else Transport.STREAM  # `SimTCP` serves no other place

    def clock(self) -> float:
        return self._network.loop.time()

    def unix_ms(self) -> int:
        return UNIX_START_MS + int(self._network.loop.time() * 1000)

    def new_key(self) -> str:
        return self.rng.randbytes(16).hex()

    def open_channel(
        self, address: str, credentials: grpc.ChannelCredentials | None, options: Sequence[tuple[str, int]]
    ) -> grpc.aio.Channel:
        del credentials
        if self._only and address != self._only:
            address = _NOWHERE
        return cast("grpc.aio.Channel", SimChannel(self._network, self._place, address, options, self._identity))
