"""Random calls by two savers, compared with a list of checkpoints. Small limits bring payloads and pages into play."""

from __future__ import annotations

import copy
import random
from dataclasses import dataclass, field
from datetime import date
from pathlib import Path
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

from tallystick import Mutation
from tallystick.integrations.langgraph.saver import checkpoints, history, items, reading, values, writes
from tallystick.outbox.apply_operations import apply
from tests.integrations.langgraph.graphs import checkpoint_of, everything, thread


@dataclass
class Stored:
    id: str
    parent: str | None
    values: dict
    run_id: str
    writes: dict = field(default_factory=dict)

    def expected(self):
        return self.id, self.parent, self.values, [(task, "n", value) for task, value in sorted(self.writes.items())]


def seen(found):
    parent = found.parent_config and found.parent_config["configurable"]["checkpoint_id"]
    return found.checkpoint["id"], parent, found.checkpoint["channel_values"], found.pending_writes


class Player:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.stored = []
        self.removed = []

    def changed(self, values):
        values, choose = copy.deepcopy(values), self.random
        for name in choose.sample("abc", 2):
            old = values.get(name)
            new = [choose.choice("xyz") * choose.choice([1, 1, 200]) for _ in range(choose.randrange(4))]
            if isinstance(old, list) and choose.random() < 0.8:
                at = choose.choice([0, len(old), len(old), choose.randint(0, len(old))])
                old[at : at + choose.randrange(2)] = new
            elif choose.random() < 0.2:
                values.pop(name, None)
            else:
                values[name] = choose.choice([new, new, None, {"$payload": "x"}, [1, 2.5], b"\0"])
        return values

    def put(self, saver):
        is_fork = self.stored and self.random.random() < 0.2
        parent = self.random.choice(self.stored) if is_fork else self.stored[-1] if self.stored else None
        config = thread(checkpoint_id=parent and parent.id)
        before = parent.values if parent else {}
        values = self.changed(before)
        checkpoint = checkpoint_of({**copy.deepcopy(values)})
        new = Stored(checkpoint["id"], parent and parent.id, values, str(self.random.randrange(4)))
        if self.random.random() < 0.3:
            self.write(saver, new)
        versions = {name: 1 for name in values if name not in before or values[name] != before[name]}
        metadata = {"run_id": new.run_id, "mark": f"<{new.id}>"}
        saver.put(saver.get_tuple(config).config if is_fork else config, checkpoint, metadata, versions)
        self.stored.append(new)

    def write(self, saver, target=None):
        if target := target or (self.stored and self.random.choice([self.stored[-1], self.random.choice(self.stored)])):
            task, value = self.random.choice("pq"), f"<{target.id}>" * self.random.randint(1, 9)
            saver.put_writes(thread(checkpoint_id=target.id), [("n", value)], task)
            target.writes.setdefault(task, value)

    def keep(self, kept):
        self.removed += [each for each in self.stored if each not in kept]
        self.stored = kept

    def prune(self, saver):
        saver.prune(["t"])
        self.keep(self.stored[-1:])

    def delete_run(self, saver):
        run_id = str(self.random.randrange(4))
        saver.delete_for_runs([run_id])
        self.keep([each for each in self.stored if each.run_id != run_id])

    def read(self, saver):
        newest = saver.get_tuple(thread())
        assert (newest and seen(newest)) == (self.stored[-1].expected() if self.stored else None)
        for each in self.random.sample(self.stored, min(1, len(self.stored))):
            assert seen(saver.get_tuple(thread(checkpoint_id=each.id))) == each.expected()
        for each in self.removed[-1:]:
            assert saver.get_tuple(thread(checkpoint_id=each.id)) is None

    def list(self, saver):
        limit = self.random.choice([None, None, 2])
        expected = [each.expected() for each in reversed(self.stored)][:limit]
        assert [seen(each) for each in saver.list(thread(), limit=limit)] == expected


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_random_calls(new_saver, blocking_client, monkeypatch, seed):
    for module, name, limit in [
        (checkpoints, "MUTATION_BYTES", 900),
        (checkpoints, "STATE_BYTES", 1200),
        (checkpoints, "_OPERATIONS", 5),
        (writes, "WRITES_BYTES", 400),
        (history, "_FIRST_PAGE", 2),
        (history, "_PAGE", 5),
        (reading, "PAGE", 3),
    ]:
        monkeypatch.setattr(module, name, limit)
    player, savers = Player(seed), [new_saver(), new_saver()]
    actions = {player.put: 24, player.write: 12, player.read: 6, player.list: 3, player.delete_run: 3, player.prune: 1}

    for action in player.random.choices(list(actions), list(actions.values()), k=100):
        action(player.random.choice(savers))

    player.list(savers[0])
    text = everything(blocking_client)
    assert player.removed
    assert [each.id for each in player.removed if f"<{each.id}>" in text] == []


ELEMENTS = st.sampled_from(
    [
        *("a", 1, True, 1.0, None, b"a", [1], {1: "a"}, {"1": "a"}, Path("a"), UUID(int=1), str(UUID(int=1))),
        *(kind("a", name="n", **more) for kind in (AIMessage, HumanMessage) for more in ({}, {"extra": 1})),
        AIMessage("a", additional_kwargs={"day": date(2030, 1, 1)}),
        AIMessage("a", additional_kwargs={"day": "2030-01-01"}),
    ]
)


@given(st.sampled_from([1, 14]), st.lists(ELEMENTS, max_size=3), st.lists(ELEMENTS, max_size=3))
def test_only_equal_elements_keep_their_blobs(shared, old, new):
    serde, start = JsonPlusSerializer(), ["start"] * shared
    before = values.dump_channel(serde, start + old, None)
    for after in (start + new, start + old + new):
        assert values.dump_channel(serde, after, before).blobs == [values.dump(serde, each) for each in after]


BLOBS = st.lists(st.sampled_from([b"a", b"b", b"c", b"d"]), max_size=8)


@given(BLOBS, BLOBS)
def test_an_edit_turns_one_list_into_the_other(old, new):
    edit = items.edit(old, old, new)
    assert edit.items() == new
    assert apply({"list": old.copy()}, [Mutation.of(*edit.operations("/list"))]) == {"list": new}
