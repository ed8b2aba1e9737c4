"""Environment of a simulated client: its clock, randomness, keys and channels come from the simulation."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import cast

import grpc

from tallystick._rpc.environment import Transport
from tallystick_node.sim.channel import SimChannel
from tallystick_node.sim.host import UNIX_START_MS
from tallystick_node.sim.network import CLIENTS, Network


class SimEnvironment:
    """Implements `tallystick._rpc.environment.Environment`."""

    def __init__(self, network: Network, place: str, rng: random.Random, identity: str = "") -> None:
        self._network = network
        self._place = place
        self._identity = identity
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
        return cast("grpc.aio.Channel", SimChannel(self._network, self._place, address, options, self._identity))
