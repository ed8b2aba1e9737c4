"""The state of an agent with checkpoints, and the cache of such states.

The state is the newest checkpoint. Older ones are earlier states, which `history.py` finds in the log. They are not
checkpoints of Tallystick, since nodes hash the whole state for each of those.

| member | content |
|---|---|
| `thread`, `ns` | the ids, which may be cut in the agent's name |
| `token` | one random key. Each new checkpoint replaces it, and is refused if it is another one than its writer saw |
| `checkpoint` | `id`, `parent`, `channels` (pairs of a name and "is a list"), `record` (blobs of the rest) |
| `values` | a list of items for each channel (`items.py`) |
| `writes` | pending writes by checkpoint, until a later one is stored (`writes.py`) |
| `asked` | by checkpoint, the ids of questions with the task that asks (`interrupts.py`) |
| `runs` | a few digits of the hash of each run id, to find the threads that may have a run |
| `cut` | `seq` where the history begins since checkpoints were removed, and the agent that has `older` ones |

`checkpoint` may also have `run` and `saw` (`runs.py`), and three lists of delta channels: `deltas` are rebuilt from its
ancestors, which are held (`holds.py`); `snapshots` have their value in it; and `unwritten` ones were never written.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Self, cast

from tallystick._client import Client
from tallystick._model.log import Consistency
from tallystick._model.names import quote
from tallystick.errors import NotFound
from tallystick.integrations.langgraph.saver.items import Block, Item, blobs_of, fetch, json_bytes
from tallystick.integrations.langgraph.saver.names import digest
from tallystick.integrations.langgraph.saver.values import Value

CACHE_BYTES: Final = 64 * 1024 * 1024
"""Serialized values that a saver keeps in memory, with their fingerprints. Its histories may take as much again."""

NO_TOKEN: Final = "none"  # noqa: S105 - not a secret

_ENTRY_BYTES: Final = 4096
"""Counted for each entry of the cache in addition, which limits their number."""

_DELTA_KINDS: Final = ("deltas", "unwritten", "snapshots")
_SMALL_BYTES: Final = 8 * 1024
_BESIDE_VALUES: Final = ("/token", "/checkpoint", "/writes", "/asked", "/cut")

type State = dict[str, Any]


@dataclass(slots=True)
class Channel:
    """The value of a channel, the items that hold it, and their size in the state."""

    value: Value
    items: list[Item]
    size_bytes: int


@dataclass(slots=True)
class Newest:
    """The part of a state that is needed to store the next checkpoint. The defaults are those of a new agent.

    Attributes:
        written: ids of checkpoints for which the state may have writes.
        notes: the optional members of `checkpoint`.
    """

    id: str = ""
    token: str = NO_TOKEN
    channels: dict[str, Channel] = field(default_factory=dict)
    written: frozenset[str] = frozenset()
    asked: dict[str, dict[str, str]] = field(default_factory=dict)
    notes: Mapping[str, Any] = field(default_factory=dict)

    @property
    def deltas(self) -> frozenset[str]:
        """The delta channels whose ancestors are held."""
        return frozenset(self.notes.get("deltas", ()))

    @property
    def delta_channels(self) -> frozenset[str]:
        """All delta channels that it names."""
        return frozenset(name for kind in _DELTA_KINDS for name in self.notes.get(kind, ()))

    def blocks(self) -> dict[str, Block]:
        """Return its payloads by their ids."""
        lists = (channel.items for channel in self.channels.values())
        return {item.ref.id: item for items in lists for item in items if type(item) is Block}


class Recent[T]:
    """What was last used of each agent, up to `CACHE_BYTES`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._kept: OrderedDict[str, tuple[T, int]] = OrderedDict()
        self._size_bytes = 0

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def get(self, agent: str) -> T | None:
        """Return the value of an agent, if it is kept."""
        kept = self._kept.get(agent)
        return None if kept is None else kept[0]

    def put(self, agent: str, value: T, size_bytes: int) -> None:
        """Keep a value, and drop those that were used longest ago. The last one stays, whatever its size."""
        with self._lock:
            self._drop(agent)
            self._kept[agent] = (value, _ENTRY_BYTES + size_bytes)
            self._size_bytes += _ENTRY_BYTES + size_bytes
            while self._size_bytes > CACHE_BYTES and len(self._kept) > 1:
                self._drop(next(iter(self._kept)))

    def drop(self, agent: str) -> T | None:
        """Drop the value of an agent, and return it."""
        with self._lock:
            value = self.get(agent)
            self._drop(agent)
            return value

    def drop_prefix(self, prefix: str) -> None:
        """Drop the values of the agents with a prefix."""
        with self._lock:
            for agent in [agent for agent in self._kept if agent.startswith(prefix)]:
                self._drop(agent)

    def _drop(self, agent: str) -> None:
        self._size_bytes -= self._kept.pop(agent, (None, 0))[1]


class Cache(Recent[Newest]):
    """The states that were last read or written, by agent. An outdated one costs a refused write and a read."""

    def keep(self, agent: str, newest: Newest) -> None:
        """Keep a state."""
        self.put(agent, newest, 2 * sum(sum(map(len, each.value.blobs)) for each in newest.channels.values()))


async def read_state(client: Client, agent: str, seq: int | None = None) -> tuple[State, int]:
    """Return the newest state or an earlier one, and its seq; an empty one and 0 if there is none."""
    try:
        snapshot = await client.agent(agent).read(seq=seq, consistency=Consistency.LINEARIZABLE)
    except NotFound:
        return {}, 0
    return cast("State", snapshot.state), snapshot.seq


async def read_newest(client: Client, agent: str, known: Newest | None) -> tuple[State, int]:
    """Do the same as `read_state`, but leave out large values if they are still the known ones."""
    if known is not None and sum(channel.size_bytes for channel in known.channels.values()) > _SMALL_BYTES:
        try:
            snapshot = await client.agent(agent).read(paths=_BESIDE_VALUES, consistency=Consistency.LINEARIZABLE)
        except NotFound:
            return {}, 0
        state = {path[1:]: part for path, part in cast("State", snapshot.state).items()}
        if known.token in state.get("token", ()):
            return state, snapshot.seq
    return await read_state(client, agent)


async def newest_of(client: Client, state: State, before: Newest | None = None) -> Newest:
    """Return the values and the rest of a state. Those that were known before are not downloaded again."""
    token = next(iter(state.get("token", ())), NO_TOKEN)
    if before is not None and before.token == token:
        channels = before.channels
    else:
        channels = await channels_of(client, state, {} if before is None else before.blocks())
    notes = {kind: names for kind, names in state.get("checkpoint", {}).items() if kind in _DELTA_KINDS}
    return Newest(id_of(state), token, channels, frozenset(state.get("writes", ())), state.get("asked", {}), notes)


async def channels_of(client: Client, state: State, blocks: dict[str, Block]) -> dict[str, Channel]:
    """Return the channels of a state by their names."""
    kinds = state["checkpoint"]["channels"] if "checkpoint" in state else ()
    lists = await fetch(client, [state["values"][quote(name)] for name, _ in kinds], blocks)
    return {
        name: Channel(Value(is_list, blobs_of(items)), items, json_bytes(items))
        for (name, is_list), items in zip(kinds, lists, strict=True)
    }


def id_of(state: State) -> str:
    """Return the id of a state's checkpoint; "" if it has none."""
    return cast("str", state["checkpoint"]["id"]) if "checkpoint" in state else ""


def run_path(run_id: object) -> str:
    """Return the path that a state has if it had a checkpoint of this run. There are 4,096 such paths."""
    return f"/runs/{digest(str(run_id))[:3]}"
