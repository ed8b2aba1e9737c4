"""Random edits, undos, restores and reconnects of two and three replicas, compared with a model of each kind of root.

In a round, each replica edits and undoes without hearing of the others, and must show what its model shows after each
step. Then all meet, and must show the merged models. Where the rules leave a choice (the order of concurrent
insertions, the value of a key), the model checks that it is a possible one, and adopts it.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from random import Random
from typing import Any, NamedTuple

import pytest

from tallystick.contexts.context import Context
from tallystick.testing import SimCluster

KEYED, SEQUENCES = ("map", "board"), ("list", "text")
KINDS = (*KEYED, *SEQUENCES, "counter", "set", "register")
KEYS = "ab"


class Item(NamedTuple):
    """An element of a list, text or set, an addition to a counter, or a value of a register."""

    number: int
    kind: str
    value: Any
    author: str


@dataclass
class Model:
    items: set[Item] = field(default_factory=set)
    keys: dict[tuple[str, str], Any] = field(default_factory=lambda: dict.fromkeys(itertools.product(KEYED, KEYS)))

    def of(self, kind: str) -> list[Item]:
        return sorted(item for item in self.items if item.kind == kind)

    def copy(self) -> Model:
        return Model(set(self.items), dict(self.keys))

    def check(self, plan: Context) -> None:
        values = {kind: [item.value for item in self.of(kind)] for kind in KINDS}
        assert keys_in(plan) == self.keys
        for kind in SEQUENCES:
            assert sorted(sequence(plan, kind)) == sorted(values[kind])
        assert plan.counter("counter").value == sum(values["counter"])
        assert set(plan.set("set")) == set(values["set"])
        assert set(plan.register("register").values()) == set(values["register"])


def keys_in(plan: Context) -> dict[tuple[str, str], Any]:
    roots = {"map": plan.map("map"), "board": plan.board("board").get("task", {})}
    return {(kind, key): roots[kind].get(key) for kind in KEYED for key in KEYS}


def sequence(plan: Context, kind: str) -> list[Any]:
    return list(str(plan.text("text")) if kind == "text" else plan.list("list"))


class Author:
    """A replica with its model."""

    def __init__(self, plan: Context, rng: Random, numbers: Iterator[int]) -> None:
        self.plan, self.rng, self.numbers = plan, rng, numbers
        self.model = Model()
        self.written: set[tuple[str, str]] = set()
        self.undos: list[Callable[[], None]] = []
        self.brought_back: dict[Item, Item] = {}

    def step(self, *, only_adds: bool) -> None:
        kind, removes = self.rng.choice(KINDS), not only_adds and self.rng.random() < 0.35
        if not only_adds and self.rng.random() < 0.4:
            assert self.plan.undo() == bool(self.undos)
            if self.undos:
                self.undos.pop()()
        elif kind in KEYED:
            self._edit_key(kind, removes=removes)
        elif kind in SEQUENCES:
            self._edit_sequence(kind, removes=removes)
        elif kind == "set":
            self._edit_set(removes=removes)
        elif kind == "counter":
            self.plan.counter(kind).add(value := next(self.numbers))
            self._replace([], self._item(kind, value))
        else:
            self.plan.register(kind).set(value := next(self.numbers))
            self._replace(self.model.of(kind), self._item(kind, value))
        self.model.check(self.plan)

    def _item(self, kind: str, value: Any) -> Item:
        return Item(next(self.numbers), kind, value, self.plan.actor)

    def _replace(self, old: list[Item], new: Item | None = None) -> None:
        def undo() -> None:
            mine = new
            while mine in self.brought_back:
                mine = self.brought_back[mine]
            gone = {mine}
            if new and new.kind == "register":
                gone = {item for item in self.model.items if item[1:] == new[1:]}
                if not gone:
                    return  # another author has replaced it
            self.model.items -= gone
            for item in old:
                self.brought_back[item] = self._item(item.kind, item.value)
                self.model.items.add(self.brought_back[item])

        self.model.items = self.model.items - set(old) | ({new} if new else set())
        self.undos.append(undo)

    def _edit_key(self, kind: str, *, removes: bool) -> None:
        key = self.rng.choice(KEYS)
        old, new = self.model.keys[kind, key], next(self.numbers)
        if kind == "board":
            self.plan.board(kind).set("task", **{key: new})
        elif removes and old is not None:
            del self.plan.map(kind)[key]
            new = None
        else:
            self.plan.map(kind)[key] = new

        def write(expected: Any, value: Any) -> None:
            if self.model.keys[kind, key] == expected:
                self.model.keys[kind, key] = value
                self.written.add((kind, key))

        write(old, new)
        self.undos.append(lambda: write(new, old))

    def _edit_sequence(self, kind: str, *, removes: bool) -> None:
        wanted = sequence(self.plan, kind)
        at = self.rng.randrange(len(wanted) + 1)
        if removes and at < len(wanted) and wanted.count(wanted[at]) == 1:
            value = wanted.pop(at)
            self.plan.text(kind).delete(at, at + 1) if kind == "text" else self.plan.list(kind).pop(at)
            self._replace([item for item in self.model.of(kind) if item.value == value])
        else:
            wanted.insert(at, value := chr(self.rng.choice((0x4E00, 0x20000)) + next(self.numbers)))
            (self.plan.text(kind) if kind == "text" else self.plan.list(kind)).insert(at, value)
            self._replace([], self._item(kind, value))
        assert sequence(self.plan, kind) == wanted

    def _edit_set(self, *, removes: bool) -> None:
        element = self.rng.choice(KEYS)

        def held(author: str = "") -> set[Item]:
            return {item for item in self.model.of("set") if item.value == element and author in ("", item.author)}

        if removes and held():
            self.plan.set("set").discard(element)
            self.model.items -= held()
            self.undos.append(lambda: None if held() else self.model.items.add(self._item("set", element)))
        else:
            self.plan.set("set").add(element)
            own = held(self.plan.actor)
            self.model.items = self.model.items - own | {self._item("set", element)}
            self.undos.append(lambda: None if own else self.model.items.difference_update(held(self.plan.actor)))


def restored(now: Model, version: Model, numbers: Iterator[int]) -> Model:
    """Items that a version has too stay; a register is replaced as a whole."""
    items: set[Item] = set()
    for kind in KINDS:
        have, wanted = ({item.value for item in model.of(kind)} for model in (now, version))
        kept = have & wanted if kind == "set" or (kind == "register" and have == wanted) else set()
        items |= {item for item in now.of(kind) if item.value in kept}
        items |= {Item(next(numbers), kind, item.value, "node") for item in version.of(kind) if item.value not in kept}
    return Model(items, dict(version.keys))


async def meet(cluster: SimCluster, authors: list[Author], base: Model, of_node: Model) -> Model:
    """Let all hear each other, and compare them with the merged models."""
    orders = [(kind, sequence(author.plan, kind)) for author in authors for kind in SEQUENCES]
    cluster.heal()
    for author in authors:
        await author.plan.flush()
    for _ in range(30):
        await cluster.sleep(1)
        if all(author.plan.is_online and author.plan.to_json() == authors[0].plan.to_json() for author in authors):
            break
    plan, sides = authors[0].plan, [of_node.items, *(author.model.items for author in authors)]
    merged = Model(set.intersection(*sides) | (set.union(*sides) - base.items), keys_in(plan))
    for key, value in merged.keys.items():
        written = {author.model.keys[key] for author in authors if key in author.written}
        assert value in (written | ({of_node.keys[key]} - {base.keys[key]}) or {base.keys[key]})
    for kind, seen in orders if of_node is base else ():
        now = sequence(plan, kind)
        stayed = {item.value for item in merged.of(kind) if now.count(item.value) == seen.count(item.value) == 1}
        stayed -= {item.value for item in base.items - merged.items}
        assert [value for value in now if value in stayed] == [value for value in seen if value in stayed]
    for author in authors:
        assert author.plan.to_json() == plan.to_json()
        merged.check(author.plan)
        author.model, author.written = merged.copy(), set()
    return merged


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_replicas_show_what_the_model_shows(seed: int) -> None:
    rng, numbers = Random(seed), itertools.count(1)

    async def play(cluster: SimCluster, authors: list[Author]) -> None:
        base, versions = Model(), {}
        for turn in range(12):
            rng.shuffle(authors)
            away, other = authors[0].plan, authors[1].plan
            restores, of_node = turn % 5 == 4, base
            if restores:  # while one author is away, and goes on writing
                for node_id in cluster.node_ids:
                    cluster.network.cut(node_id, away.actor)
                    cluster.network.drop(node_id, away.actor)
                name = rng.choice(sorted(versions))
                assert await other.restore(name)
                of_node = restored(base, versions[name], numbers)
                of_node.check(other)
            elif turn % 5 == 2:
                await cluster.restart(away.cursor.node_id)
            for author in authors[:1] if restores else authors:
                for _ in range(rng.randrange(4, 16)):
                    author.step(only_adds=restores)
            base = await meet(cluster, authors, base, of_node)
            for author in authors if restores else ():
                author.undos.clear()
            if turn % 5 < 2:
                await other.save_version(f"v{turn}")
                versions[f"v{turn}"] = base

    async def scenario(cluster: SimCluster) -> None:
        async with AsyncExitStack() as stack:
            authors = []
            for node_id in cluster.node_ids[: 2 + seed % 2]:
                client = await stack.enter_async_context(
                    cluster.connect(nodes=[node_id], actor=f"at {node_id}", place=f"at {node_id}")
                )
                authors.append(Author(await stack.enter_async_context(client.context("plan")), rng, numbers))
            await play(cluster, authors)

    with SimCluster(nodes=3, seed=seed, contexts=True) as cluster:
        cluster.run(scenario)
