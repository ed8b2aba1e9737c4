"""The links of a local cluster, each with a proxy that can be cut.

    clients ──> proxy ──> node a ──> outgoing proxy of a ──> proxy of a to b ──> node b ...

- A link belongs to the node that opens its connections, so two nodes have two links. Cutting a to b holds back requests
  of a and their responses, but not the requests of b. Delays and losses concern the data from a to b on both links.
- Clients with a name or a place have links of their own; all others share one to each node. If a link is cut towards a
  node, requests are held back. If it is cut from the node, responses are held back, but the requests are applied.
- Each link includes the connections to both ports of a node, for gRPC and for TCP.
- The proxies run on a thread of their own. All methods can be called from any other thread or event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from tallystick.testing.link_rules import CLIENTS, UNNAMED, End, LinkRules, Way
from tallystick.testing.loop_thread import LoopThread
from tallystick.testing.proxy import OutgoingProxy, Proxy

__all__ = ["CLIENTS", "LocalNetwork"]

_SWITCHES: Final = ("TALLYSTICK_PEER_FRAMES_ADDRESS", "TALLYSTICK_CLIENT_FRAMES_ADDRESS")
"""Environment variables that nodes inherit if they are "off"."""


class LocalNetwork:
    """All links of a cluster.

    Args:
        client_addresses: where each node listens for clients, by node id.
        peer_addresses: where each node listens for other nodes.
        ports: addresses for proxies.
        proxied: False: no proxies, so that nothing can be cut.
        record: record the data between nodes.
    """

    def __init__(
        self,
        client_addresses: Mapping[str, str],
        peer_addresses: Mapping[str, str],
        ports: Iterator[str],
        *,
        proxied: bool = True,
        record: bool = False,
    ) -> None:
        self._client_addresses: dict[str, str] = {}
        self._peer_addresses: dict[str, str] = {}
        self._peer_frames: dict[str, str] = {}
        self._ports = ports
        self._nowhere = next(ports)
        self._proxied = proxied
        self._record = record
        self._thread = LoopThread()
        self._lock = threading.RLock()
        """For rules and links. It is never held while waiting for the thread."""
        self._rules = LinkRules()
        self._silent: set[End] = set()
        self._links: dict[Way, Proxy] = {}
        """By the end that opens the connections, and the node."""
        self._client_frames: dict[str, tuple[str, str]] = {}
        """For calls over TCP: where clients connect, and where the node listens."""
        self._routes: dict[tuple[Way, str], asyncio.Server] = {}
        """Ports of clients with a name or a place, by link and the address at which the node listens."""
        self._outgoing: dict[str, OutgoingProxy] = {}
        self._from: dict[str, dict[str, Proxy]] = {}
        """The links between nodes by source node and target address."""
        for node_id, address in client_addresses.items():
            self._make(node_id, address, peer_addresses[node_id])

    async def start(self) -> None:
        """Open all links."""
        for node_id in self._outgoing:
            await self._thread.run(self._start(node_id))

    async def stop(self) -> None:
        """Close all links, and end the thread."""
        await self._thread.close(lambda: self._close([*self._outgoing.values(), *self._links.values()], self._links))

    async def add(self, node_id: str, client_address: str, peer_address: str) -> None:
        """Create and open the links of a new node. None of them is cut."""
        with self.changing():
            self._make(node_id, client_address, peer_address)
        if self._proxied:
            await self._thread.run(self._start(node_id))

    async def remove(self, node_id: str) -> None:
        """Close and remove the links of a node."""
        with self._lock:
            addresses = (self._peer_addresses.pop(node_id), self._peer_frames.pop(node_id, ""))
            del self._client_addresses[node_id]
            self._rules.remove_node(node_id)
            self._silent.discard(End(node_id))
            if not self._proxied:
                return
            del self._from[node_id], self._client_frames[node_id]
            for links in self._from.values():
                for address in addresses:
                    links.pop(address, None)
            ways = [way for way in self._links if End(node_id) in way]
            gone: list[OutgoingProxy | Proxy] = [self._outgoing.pop(node_id), *map(self._links.pop, ways)]
        await self._thread.run(self._close(gone, ways))

    async def forget_clients(self) -> None:
        """Close and remove the links of the clients that have a name, so that the names are free again."""
        with self._lock:
            self._rules.forget_clients()
            ways = [way for way in self._links if way[0].name]
            gone = [self._links.pop(way) for way in ways]
        await self._thread.run(self._close(gone, ways))

    async def _start(self, node_id: str) -> None:
        await self.client_link(node_id).start()
        await self._outgoing[node_id].start()

    async def _close(self, proxies: Collection[OutgoingProxy | Proxy], ways: Collection[Way]) -> None:
        for route in [route for route in self._routes if route[0] in ways]:
            self._routes.pop(route).close()
        for proxy in proxies:
            await proxy.stop()

    def _make(self, node_id: str, client_address: str, peer_address: str) -> None:
        self._rules.add_node(node_id)
        others = tuple(self._client_addresses)
        self._client_addresses[node_id] = client_address
        self._peer_addresses[node_id] = peer_address
        if not self._proxied:
            return
        frames = self._client_frames[node_id] = (next(self._ports), next(self._ports))
        self._peer_frames[node_id] = next(self._ports)
        self._links[UNNAMED, End(node_id)] = Proxy(next(self._ports), client_address, second=frames)
        self._from[node_id] = {}
        self._outgoing[node_id] = OutgoingProxy(next(self._ports), self._from[node_id])
        for other in others:
            self._make_between(other, node_id)
            self._make_between(node_id, other)

    def _make_between(self, source: str, target: str) -> None:
        address = self._peer_addresses[target]
        self._links[End(source), End(target)] = link = Proxy("", address, record=self._record)
        self._from[source].update({address: link, self._peer_frames[target]: link})

    # Addresses.

    def endpoint(self, node_id: str) -> str:
        """Return the address of a node for clients."""
        return self.client_link(node_id).listen if self._proxied else self._client_addresses[node_id]

    def peer_endpoint(self, node_id: str) -> str:
        """Return the address of a node for other nodes. Their outgoing proxies choose the link."""
        return self._peer_addresses[node_id]

    def environment(self, node_id: str) -> Mapping[str, str]:
        """Return the environment variables that make a node use its links."""
        off = {name: "off" for name in _SWITCHES if os.environ.get(name) == "off"}
        outgoing = self._outgoing.get(node_id)
        if outgoing is None:
            return off
        listen, target = self._client_frames[node_id]
        frames = {
            "TALLYSTICK_CLIENT_FRAMES_ADDRESS": target,
            "TALLYSTICK_ADVERTISE_CLIENT_FRAMES": listen,
            "TALLYSTICK_PEER_FRAMES_ADDRESS": self._peer_frames[node_id],
        }
        return {**outgoing.environment, **frames, **off}

    def route(self, client: End, address: str, only: str | None = None) -> str:
        """Return where these clients connect in place of a node's address for all clients. Other addresses stay.

        Args:
            only: the one node that they reach. For all other addresses they get one without a listener.
        """
        with self._lock:
            targets = {
                public: (node_id, target)
                for node_id, own in self._client_addresses.items()
                for public, target in ((self.endpoint(node_id), own), self._client_frames[node_id])
            }
        node_id, target = targets.get(address, ("", ""))
        if only not in (None, node_id):
            return self._nowhere
        if client == UNNAMED or not node_id or not self._thread.is_running:
            return address
        return self._thread.wait(self._open_route((client, End(node_id)), target))

    async def _open_route(self, way: Way, target: str) -> str:
        if (way, target) not in self._routes:
            with self.changing():
                link = self._links.setdefault(way, Proxy("", target))
            server = await asyncio.start_server(functools.partial(link.accept, target=target), "127.0.0.1", 0)
            if self._routes.setdefault((way, target), server) is not server:
                server.close()  # another client of this name was faster
        return f"127.0.0.1:{self._routes[way, target].sockets[0].getsockname()[1]}"

    @property
    def are_used(self) -> bool:
        """Whether a node has connected to another one through its link; also True without such links."""
        return len(self._outgoing) < 2 or any(outgoing.was_used for outgoing in self._outgoing.values())

    def client_link(self, node_id: str) -> Proxy:
        """Return the link between a node and the clients without a name or a place."""
        return self._links[UNNAMED, End(node_id)]

    def recorded(self) -> bytes:
        """Return the recorded data between nodes."""
        with self._lock:
            return b"".join(bytes(proxy.recorded) for proxy in self._links.values())

    # Faults.

    @contextlib.contextmanager
    def changing(self) -> Iterator[LinkRules]:
        """Give the rules to a block that changes them. They are in effect when it ends."""
        with self._lock:
            yield self._rules
            for (opener, node), link in self._links.items():
                forth, back = self._rules[opener, node], self._rules[node, opener]
                holds_back = forth if opener.name is None else back
                link.forth.set(is_cut=bool(forth.cut_by), delay_s=forth.delay_s, lost_share=forth.lost_share)
                link.back.set(is_cut=bool(holds_back.cut_by), delay_s=back.delay_s, lost_share=back.lost_share)
                if not self._silent.isdisjoint((opener, node)):
                    link.silence()

    def cut(self, source: str, target: str) -> None:
        """Hold back what `source` sends to `target`.

        Raises:
            ValueError: there is no such link.
        """
        self._check_proxied()
        with self.changing() as rules:
            rules.cut(source, target)

    def partition(self, groups: Sequence[Collection[str]]) -> None:
        """Cut all links between the groups, in both directions. Nodes without a group form another one.

        Raises:
            ValueError: an unknown name, or one in two groups; nothing is cut then.
        """
        self._check_proxied()
        with self.changing() as rules:
            rules.partition(groups)

    def heal(self) -> None:
        """End all cuts, delays and losses. Data that was held back arrives."""
        with self._lock:
            self._rules.heal()
            for proxy in self._links.values():
                proxy.heal()

    async def drop(self, one: str, other: str) -> None:
        """Break the connections between two ends.

        Raises:
            ValueError: there is no such link.
        """
        with self._lock:
            ways = (*self._rules.ways(one, other), *self._rules.ways(other, one))
            links = [self._links[way] for way in ways if way in self._links]
        await asyncio.gather(*(link.drop() for link in links))

    def silence(self, node_id: str) -> None:
        """Let no data and no end of a connection pass to or from a node, until `wake`."""
        with self.changing():
            self._silent.add(End(node_id))

    async def wake(self, node_id: str) -> None:
        """End the silence of a node, if there is one. Its old connections are reset, as by a machine after a boot."""
        if End(node_id) in self._silent:
            await self._thread.run(self._wake(End(node_id)))

    async def _wake(self, node: End) -> None:
        with self._lock:
            self._silent.discard(node)
            links = [link for way, link in self._links.items() if self._silent.isdisjoint(way)]
        await asyncio.gather(*(link.wake() for link in links))

    def _check_proxied(self) -> None:
        if not self._proxied:
            raise ValueError("this cluster has no proxies, so nothing can be cut: create it with proxied=True")
