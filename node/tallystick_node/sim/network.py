"""Simulated network: places, directed links between them that can be cut, and ordered connections.

A connection behaves like TCP with keepalive. Data sent during a cut is delayed, and arrives in order if the cut ends in
time. A connection breaks after `keepalive_s` if it stays cut or its other end is paused or without power; then data in
transit is lost.

Each direction between two places can be cut separately. Clients without a name share the place "clients". Data is
delivered in the context of the receiving process, so a paused process gets it when it resumes.
"""

from __future__ import annotations

import contextvars
import random
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol, cast

from tallystick_node.sim.loop import SimLoop, current_process
from tallystick_node.sim.trace import Trace

CLIENTS: Final = "clients"
CLIENT: Final = 0
"""Side that opened the connection."""
SERVER: Final = 1
QUICK_S: Final = (0.0002, 0.002)
"""Range of the usual travel time of a message."""
_APART_S: Final = 1e-6
"""Minimum interval between arrivals in one direction."""
_DROPPED_SHARE: Final = 0.7
RESET: Final = "reset"
"""Frame that ends its connection."""
_AGAIN_S: Final = 0.2
"""Maximum time until TCP retransmits delayed data after the end of a cut."""

type Frame = tuple[object, ...]
"""Unit of transmission. The first element is its kind, the last its size in bytes."""


class End(Protocol):
    """One end of a connection."""

    def arrived(self, frame: Frame) -> None:
        """Handle a frame of the other end."""

    def broke(self, why: str) -> None:
        """Handle the loss of the connection."""


class Listener(Protocol):
    """Accepts connections at an address."""

    place: str

    @property
    def context(self) -> contextvars.Context:
        """Context in which the accepted ends run."""

    def accept(self, connection: Connection) -> End:
        """Accept a connection and return its local end."""


class Network:
    """Places, links and connections."""

    def __init__(self, loop: SimLoop, rng: random.Random, trace: Trace) -> None:
        self.loop = loop
        self.rng = rng
        self.trace = trace
        self.delay_s: dict[tuple[str, str], tuple[float, float]] = {}
        """Range of travel times by link; other links use `QUICK_S`."""
        self.loss_share: dict[tuple[str, str], float] = {}
        """Probability that a message is lost, by link."""
        self.node_places: set[str] = set()
        """Places whose node may end while clients there go on."""
        self._listeners: dict[str, Listener] = {}
        self._connections: dict[Connection, None] = {}
        self._cuts: dict[tuple[str, str], int] = {}
        self._silent: dict[str, int] = {}
        self._count = 0

    # Faults.

    def cut(self, source: str, target: str) -> None:
        """Block messages from `source` to `target`."""
        if (source, target) not in self._cuts:
            self._count += 1
            self._cuts[source, target] = self._count
            self._watch_silence(source, target)

    def restore(self, source: str, target: str) -> None:
        """End a cut."""
        if self._cuts.pop((source, target), None) is not None:
            for connection in list(self._connections):
                connection.flush(source, target)

    def heal(self) -> None:
        """End all cuts, delays and losses."""
        for source, target in list(self._cuts):
            self.restore(source, target)
        self.delay_s.clear()
        self.loss_share.clear()

    def copy_delay_and_loss(self, link: tuple[str, str], to: tuple[str, str]) -> None:
        """Give a new link the delay and the loss of another."""
        if link in self.delay_s:
            self.delay_s[to] = self.delay_s[link]
        if link in self.loss_share:
            self.loss_share[to] = self.loss_share[link]

    def loses(self, source: str, target: str) -> bool:
        """Decide whether a message is lost. A link without loss draws no random number, so seeds keep their runs."""
        share = self.loss_share.get((source, target), 0.0)
        return share > 0 and self.rng.random() < share

    def is_cut(self, source: str, target: str) -> bool:
        """Whether messages in this direction are blocked."""
        return (source, target) in self._cuts

    def drop(self, one: str, other: str) -> None:
        """Break connections between two places; both ends are notified and may reconnect.

        At least one connection breaks; others may survive.
        """
        connections = self._between(one, other)
        sure = self.rng.randrange(len(connections)) if connections else 0
        for place, connection in enumerate(connections):
            if place == sure or self.rng.random() < _DROPPED_SHARE:
                connection.break_off("connection reset")

    def silence(self, place: str) -> None:
        """Make a place unresponsive, because it is paused or without power."""
        self._count += 1
        self._silent[place] = self._count
        self._watch_silence(place, None)

    def wake(self, place: str) -> None:
        """Make a place responsive again."""
        self._silent.pop(place, None)

    def lose(self, place: str, *, notifies: bool) -> None:
        """Remove all listeners and connection ends of a place; `notifies` notifies the other ends."""
        for address, listener in list(self._listeners.items()):
            if listener.place == place:
                del self._listeners[address]
        for connection in list(self._connections):
            connection.lose(place, notifies=notifies)

    # Connections.

    def listen(self, address: str, listener: Listener) -> None:
        """Accept connections at an address."""
        if address in self._listeners:
            raise OSError(f"{address} is in use")
        self._listeners[address] = listener

    def unlisten(self, address: str, listener: Listener) -> None:
        """Stop accepting connections."""
        if self._listeners.get(address) is listener:
            del self._listeners[address]

    def connect(
        self,
        place: str,
        address: str,
        keepalive_s: float,
        context: contextvars.Context,
        done: Callable[[Connection | None], End | None],
    ) -> None:
        """Connect, and call `done` with the connection, or with None if it was refused. `done` returns the local end.

        If no answer arrives, `done` is not called; the caller must set a deadline.
        """
        target = address.rpartition(":")[0]
        outlives_node = place in self.node_places and current_process() is None

        def arrive() -> None:
            if self.is_cut(place, target) or self.is_cut(target, place) or target in self._silent:
                return
            listener = self._listeners.get(address)
            back_s = self.travel_s(target, place)
            if listener is None:
                self.loop.call_later(back_s, done, None, context=context)
                return
            connection = Connection(self, place, target, keepalive_s)
            connection.outlives_node = outlives_node
            self._connections[connection] = None
            connection.set_end(SERVER, listener.accept(connection), listener.context)
            self.loop.call_later(back_s, opened, connection, context=context)

        def opened(connection: Connection) -> None:
            end = done(connection) if connection in self._connections else done(None)
            if end is not None:
                connection.set_end(CLIENT, end, context)

        if not self.is_cut(place, target):
            self.loop.call_later(self.travel_s(place, target), arrive, context=_NOBODY)

    def travel_s(self, source: str, target: str) -> float:
        """Return a random travel time of one message."""
        return self.rng.uniform(*self.delay_s.get((source, target), QUICK_S))

    def forget(self, connection: Connection) -> None:
        """Remove a broken connection."""
        self._connections.pop(connection, None)

    def _between(self, one: str, other: str) -> list[Connection]:
        return [connection for connection in self._connections if set(connection.places) == {one, other}]

    def _watch_silence(self, source: str, target: str | None) -> None:
        """Break connections with a silent place after their keepalive time."""
        for connection in list(self._connections):
            if source in connection.places and (target is None or target in connection.places):
                self.watch(connection)

    def watch(self, connection: Connection) -> None:
        """Break a connection after its keepalive time, if it is silent now and stays so."""
        before = self._silence_of(connection)
        if before:
            limit_s = connection.keepalive_s * self.rng.uniform(1.0, 1.3)
            self.loop.call_later(limit_s, self._give_up, connection, before, context=_NOBODY)

    def _give_up(self, connection: Connection, before: frozenset[int]) -> None:
        if connection in self._connections and before & self._silence_of(connection):
            connection.break_off("keepalive timed out")

    def _silence_of(self, connection: Connection) -> frozenset[int]:
        """Return the numbers of the cuts and unresponsive places that keep a connection silent."""
        one, other = connection.places
        causes = (self._cuts.get((one, other)), self._cuts.get((other, one)), *map(self._silent.get, (one, other)))
        return frozenset(cause for cause in causes if cause is not None)


_NOBODY: Final = contextvars.Context()
"""Context of the network itself, which belongs to no process."""


class _Direction:
    """One direction of a connection: a queue, and one event for each frame, which delivers the first in the queue."""

    def __init__(self, source: str, target: str) -> None:
        self.source = source
        self.target = target
        self.queue: deque[Frame] = deque()
        self.unacknowledged = 0
        """Frames whose delivery was blocked by a cut."""
        self.free_at_s = 0.0
        self.end: End | None = None
        self.context = _NOBODY
        self.early: list[Frame] = []
        """Frames that arrived before the receiving end was set."""


class Connection:
    """Connection between two places, with one queue for each direction."""

    def __init__(self, network: Network, one: str, other: str, keepalive_s: float) -> None:
        self._network = network
        self.places = (one, other)
        self.keepalive_s = keepalive_s
        self.is_broken = False
        self.identity = ""
        """Name in the certificate that the client would have, since there is no TLS here."""
        self.outlives_node = False
        """Whether a client at the place of a node opened it: that end stays when the node's process ends."""
        self._ways = (_Direction(other, one), _Direction(one, other))  # by receiving side

    def set_end(self, side: int, end: End, context: contextvars.Context) -> None:
        """Set the object that receives the data of a side."""
        way = self._ways[side]
        way.end, way.context = end, context
        early, way.early = way.early, []
        for frame in early:
            self._network.loop.call_soon(self._deliver, way, frame, context=context)

    def send(self, side: int, frame: Frame) -> None:
        """Send a frame to a side."""
        if self.is_broken:
            return
        way = self._ways[side]
        way.queue.append(frame)
        if self._network.is_cut(way.source, way.target):
            way.unacknowledged += 1
        else:
            self._launch(way, 0.0)

    def waiting_bytes(self, side: int) -> int:
        """Return the size of the data in transit to a side."""
        return sum(cast("int", frame[-1]) for frame in self._ways[side].queue)

    def flush(self, source: str, target: str) -> None:
        """Deliver delayed data after the end of a cut."""
        for way in self._ways:
            if not self.is_broken and (way.source, way.target) == (source, target):
                unacknowledged, way.unacknowledged = way.unacknowledged, 0
                again_s = self._network.rng.uniform(0.0, _AGAIN_S) if unacknowledged else 0.0
                for _ in range(unacknowledged):
                    self._launch(way, again_s)

    def break_off(self, why: str) -> None:
        """Break the connection at both ends; data in transit is lost."""
        if self.is_broken:
            return
        self.is_broken = True
        self._network.forget(self)
        self._network.trace.add(f"break {self.places[0]}-{self.places[1]} {why}")
        for way in self._ways:
            if way.end is not None:
                self._network.loop.call_soon(way.end.broke, why, context=way.context)

    def lose(self, place: str, *, notifies: bool) -> None:
        """Close the ends at a place. The other end is notified after all earlier data, or notices by its keepalive."""
        for side in (SERVER,) if self.outlives_node else (CLIENT, SERVER):
            if self.places[side] == place:
                self.close(side, notifies=notifies)

    def close(self, side: int, *, notifies: bool = True) -> None:
        """Close the end at a side; see `lose`."""
        mine, other = self._ways[side], self._ways[1 - side]
        mine.end = None
        mine.early.clear()
        if notifies:
            self.send(1 - side, (RESET, 0))
        else:
            other.queue.clear()
            other.unacknowledged = 0

    def _launch(self, way: _Direction, again_s: float) -> None:
        network = self._network
        at_s = max(network.loop.now_s + again_s + network.travel_s(way.source, way.target), way.free_at_s)
        way.free_at_s = at_s + _APART_S
        network.loop.call_at(at_s, self._arrive, way, context=_NOBODY)

    def _arrive(self, way: _Direction) -> None:
        if self.is_broken or not way.queue:
            return
        if self._network.is_cut(way.source, way.target):
            way.unacknowledged += 1
            return
        frame = way.queue.popleft()
        if frame[0] == RESET:
            self.break_off("the other end is gone")
        elif self._network.loses(way.source, way.target):
            self.break_off("a message was lost")
        elif way.end is not None:
            self._network.trace.add(f"{way.source}>{way.target} {frame[0]} {frame[-1]}", frame)
            self._network.loop.call_soon(self._deliver, way, frame, context=way.context)
        elif way.context is _NOBODY:
            way.early.append(frame)  # else its end was closed

    def _deliver(self, way: _Direction, frame: Frame) -> None:
        if not self.is_broken and way.end is not None:
            way.end.arrived(frame)
