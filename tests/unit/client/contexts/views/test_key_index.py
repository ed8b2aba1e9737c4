"""Sets, boards and maps find their keys without reading all of them, whatever changes the keys."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import pycrdt
import pytest

from tallystick.contexts import typed_document
from tallystick.contexts.views import Views
from tests.unit.client.contexts.test_replica import WRITER, Desk


def check(views: Views) -> None:
    seen, board, below = views.set("seen"), views.board("board"), views.map("map")
    elements, tasks, items = seen.elements(), board.tasks(), below.to_dict()
    assert (len(seen), len(board)) == (len(elements), len(tasks))
    for name in "abc":
        assert (name in seen, board.get(name)) == (name in elements, tasks.get(name))
        assert below.below(name) == {key[2:]: value for key, value in items.items() if key[0] == name}


def edit(desk: Desk, views: Views, rng: Random) -> None:
    name, field = rng.choice("abc"), rng.choice("xy")
    raw = desk.doc.get("board", type=pycrdt.Map)
    rng.choice([
        lambda: views.set("seen").add(name),
        lambda: views.set("seen").discard(name),
        lambda: views.board("board").set(name, **{field: 1}),
        lambda: views.board("board").remove(name),
        lambda: views.map("map").update({f"{name}/x": 1, f"{name}/y": 2}),
        lambda: views.map("map").pop(f"{name}/{field}", None),
        lambda: raw.update({f"{name}/{field}": 2}),
        lambda: raw.pop(f"{name}/{field}", None),
    ])()  # fmt: skip


@pytest.mark.slow(keep=2)
@pytest.mark.parametrize("seed", range(6))
def test_lookups_agree_with_the_content(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(typed_document, "RESORT_FROM", 2 + seed)
    rng, here, there = Random(seed), Desk(), Desk(WRITER + 1)
    views, theirs = Views(here), Views(there)
    for each in (views, theirs):
        each.board("board").add("a")
    for _ in range(40):
        with suppress(OSError), here.transaction():
            for _ in range(rng.randrange(4)):
                edit(here, views, rng)
                if rng.random() < 0.5:
                    check(views)
            if rng.random() < 0.2:
                raise OSError
        edit(there, theirs, rng)
        rng.choice([
            lambda: here.replica.apply(there.doc.get_update()),
            lambda: there.replica.apply(here.doc.get_update()),
            lambda: here.replica.replace(here.replica.writer + 2, [here.doc.get_update()]),
            here.replica.undo,
        ])()  # fmt: skip
        if rng.random() < 0.5:
            check(views)
    views.close()
    theirs.close()


def test_checking_and_adding_does_not_read_all_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    desk = Desk()
    views = Views(desk)
    seen, board = views.set("seen"), views.board("board")
    seen.add(-1)
    board.add("first")
    assert (len(seen), len(board)) == (1, 1)
    monkeypatch.delattr(pycrdt.Map, "keys")
    for number in range(3):
        assert number not in seen
        seen.add(number)
        seen.discard(number - 1)
        with desk.transaction():
            board.set(f"t{number}", size=number)
            assert board[f"t{number}"] == {"size": number}
        assert (len(seen), len(board)) == (1, number + 2)
    views.close()


def test_a_task_that_is_added_and_removed_in_one_transaction_is_not_counted() -> None:
    desk = Desk()
    board = desk.views.board("board")
    board.add("t0")  # a new root would end pycrdt's transaction early
    with desk.transaction():
        board.add("t1")
        board.remove("t1")
    assert len(board) == 1
    desk.views.close()
