"""Undo for each kind of root: alone, with concurrent edits, and for failed transactions among concurrent tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from random import Random

import pytest

from tallystick._model.json import JSON
from tallystick.contexts.views import Views
from tests.unit.client.contexts.test_replica import WRITER, Desk

WORDS = ["a", "hé", "😀 ", "long words ", "\n"]


def edit_text(views: Views, rng: Random) -> None:
    text = views.text("text")
    start = rng.randrange(len(text) + 1)
    text.replace(start, min(len(text), start + rng.randrange(4)), rng.choice(WORDS))


def edit_list(views: Views, rng: Random) -> None:
    items = views.list("list")
    if len(items) > 2 and rng.random() < 0.6:
        del items[rng.randrange(len(items))]
        items.move(0, len(items) - 1)
    else:
        items.insert(rng.randrange(len(items) + 1), rng.choice([rng.random(), {"a": [1, None]}, "x", True]))


def edit_map(views: Views, rng: Random) -> None:
    key = rng.choice("abc")
    if key in views.map("map") and rng.random() < 0.4:
        del views.map("map")[key]
    else:
        views.map("map")[key] = rng.choice([1, True, 1.5, "x", None, {"a": [1]}, b"\x00", [1, 2], rng.random()])


def edit_board(views: Views, rng: Random) -> None:
    board, task = views.board("board"), rng.choice(["t1", "t2"])
    if task in board and rng.random() < 0.3:
        board.remove(task)
    else:
        board.set(task, status=rng.choice(["open", "done"]), size=rng.randrange(3))


def edit_set(views: Views, rng: Random) -> None:
    (views.set("set").add if rng.random() < 0.6 else views.set("set").discard)(rng.choice(["x", 1, True, None]))


def edit_register(views: Views, rng: Random) -> None:
    if rng.random() < 0.2:
        views.register("register").clear()
    else:
        views.register("register").set(rng.randrange(1000))


def edit_counter(views: Views, rng: Random) -> None:
    views.counter("counter").add(rng.choice([1, -2, 0.1]))


EDITS: list[Callable[[Views, Random], None]] = [
    edit_text,
    edit_list,
    edit_map,
    edit_board,
    edit_set,
    edit_register,
    edit_counter,
]


def content(desk: Desk) -> JSON:
    """What is there, without roots that are empty."""
    shown = desk.views.to_json()
    return {name: value for name, value in shown.items() if value not in ({}, [], "", None, 0)}


@pytest.mark.long(keep=6)
@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("seed", range(40))
def test_undo_and_redo_give_exactly_what_was_there(seed: int) -> None:
    rng, desk = Random(seed), Desk()
    if seed % 2:  # content of others, with slots of other writers
        other = Desk(WRITER + 1)
        for _ in range(10):
            rng.choice(EDITS)(other.views, rng)
        for made in other.made:
            desk.replica.apply(made.update)
    states, at = [content(desk)], 0
    for _ in range(80):
        doing = rng.random()
        if doing < 0.3:
            assert desk.replica.undo() == (at > 0)
            at = max(0, at - 1)
        elif doing < 0.45:
            assert desk.replica.redo() == (at < len(states) - 1)
            at = min(len(states) - 1, at + 1)
        else:
            made = len(desk.made)
            with desk.transaction():
                for _ in range(rng.randrange(1, 4)):
                    rng.choice(EDITS)(desk.views, rng)
            if len(desk.made) > made:
                at += 1
                states[at:] = [content(desk)]
        assert content(desk) == states[at]


@pytest.mark.slow(keep=3)
@pytest.mark.parametrize("seed", range(40))
def test_replicas_that_edit_undo_and_fail_become_equal(seed: int) -> None:
    rng = Random(seed)
    desks = [Desk(WRITER + number) for number in range(3)]
    heard = {(one, other): 0 for one in range(3) for other in range(3) if one != other}

    def hear(one: int, other: int) -> None:
        for made in desks[other].made[heard[one, other] :]:
            desks[one].replica.apply(made.update)
        heard[one, other] = len(desks[other].made)

    for _ in range(60):
        number = rng.randrange(3)
        desk = desks[number]
        doing = rng.random()
        if doing < 0.25:
            desk.replica.undo()
        elif doing < 0.35:
            desk.replica.redo()
        elif doing < 0.5:
            before = desk.views.to_json()
            with pytest.raises(OSError), desk.transaction():  # noqa: PT011, PT012 - it is ours
                for _ in range(3):
                    rng.choice(EDITS)(desk.views, rng)
                raise OSError
            after = desk.views.to_json()
            assert {name: after[name] for name in before} == before
        elif doing < 0.7:
            for _ in range(2):  # what one heard of may refer to the third's
                for other in {0, 1, 2} - {number}:
                    for third in {0, 1, 2} - {other}:
                        hear(other, third)
        else:
            rng.choice(EDITS)(desk.views, rng)
    for one, other in [*heard, *heard]:
        hear(one, other)
    assert desks[0].views.to_json() == desks[1].views.to_json() == desks[2].views.to_json()


def pair_that_edited_at_once(edit: Callable[[Views, str], None], before: Callable[[Views], None]) -> tuple[Desk, Desk]:
    """Two replicas that both began with `before` and have heard of each other's edit since."""
    one, other = Desk(WRITER), Desk(WRITER + 1)
    before(one.views)
    for made in one.made:
        other.replica.apply(made.update)
    count = len(one.made)
    edit(one.views, "one")
    edit(other.views, "other")
    for made in one.made[count:]:
        other.replica.apply(made.update)
    for made in other.made:
        one.replica.apply(made.update)
    assert one.views.to_json() == other.views.to_json()
    return one, other


@pytest.mark.parametrize("is_board", [False, True])
def test_a_key_that_two_set_at_once_is_never_gone_after_undo(*, is_board: bool) -> None:
    def write(views: Views, value: str) -> None:
        if is_board:
            views.board("tasks").set("t", status=value)
        else:
            views.map("tasks")["t/status"] = value

    for undoing in (0, 1):
        desks = pair_that_edited_at_once(write, lambda views: write(views, "before"))
        stayed = (
            desks[0].views.map("tasks")["t/status"] if not is_board else desks[0].views.board("tasks")["t"]["status"]
        )
        desk = desks[undoing]
        assert desk.replica.undo()
        now = desk.views.board("tasks")["t"]["status"] if is_board else desk.views.map("tasks")["t/status"]
        assert now == ("before" if stayed == ("one", "other")[undoing] else stayed)


def test_undo_of_a_first_edit_keeps_the_kind_and_what_others_counted() -> None:
    one, other = pair_that_edited_at_once(lambda views, _: views.counter("n").add(3), lambda _: None)
    one.replica.undo()
    assert one.views.to_json() == {"n": 3}
    other.replica.apply(one.made[-1].update)
    assert other.views.to_json() == {"n": 3}


def test_undo_brings_values_back_under_own_keys() -> None:
    def change(views: Views, name: str) -> None:
        if name == "one":
            views.register("goal").set("mine")
            views.set("tags").discard("urgent")

    def begin(views: Views) -> None:
        views.register("goal").set("first")
        views.set("tags").add("urgent")

    _, other = pair_that_edited_at_once(lambda *_: None, begin)
    change(other.views, "one")
    before = set(other.doc["goal"].keys()), set(other.doc["tags"].keys())
    assert before == ({str(WRITER + 1)}, set())
    assert other.replica.undo()
    assert other.replica.undo()
    assert other.views.to_json() == {"goal": "first", "tags": ["urgent"]}
    assert (set(other.doc["goal"].keys()), set(other.doc["tags"].keys())) == (
        {str(WRITER + 1)},
        {f'"urgent"#{WRITER + 1}'},
    )


def test_undo_goes_on_behind_a_settled_conflict_of_a_register() -> None:
    desks = pair_that_edited_at_once(
        lambda views, name: views.register("goal").set(name), lambda views: views.register("goal").set("first")
    )
    for desk, kept in zip(desks, ("other", "one"), strict=True):
        desk.views.register("goal").set("settled")
        assert desk.replica.undo()
        assert desk.replica.undo()
        assert set(desk.views.register("goal").values()) == {"first", kept}


def test_a_first_transaction_that_fails_takes_no_kind_from_others() -> None:
    def edit(views: Views, name: str) -> None:
        desk = views._held  # type: ignore[attr-defined]
        if name == "other":
            with pytest.raises(OSError), desk.transaction():  # noqa: PT011, PT012 - it is ours
                views.counter("n").add(1)
                raise OSError
        else:
            views.counter("n").add(5)

    for desk in pair_that_edited_at_once(edit, lambda _: None):
        assert desk.views.to_json() == {"n": 5}
        assert desk.views.counter("n").value == 5


async def test_a_failed_transaction_undoes_only_its_own_task_s_edits() -> None:
    desk = Desk()
    desk.views.map("steps")["s0"] = "before"
    goes_on, both = asyncio.Event(), asyncio.Event()

    async def planner() -> None:
        with desk.transaction("think"):
            desk.views.map("steps")["s1"] = "look"
            desk.views.text("log").append("planner ")
            both.set()
            await goes_on.wait()
            desk.views.map("steps")["s0"] = "changed"
            desk.views.counter("n").add(5)
            async with asyncio.TaskGroup() as inside:  # belongs to the transaction
                inside.create_task(write_inside())
            raise OSError

    async def write_inside() -> None:
        desk.views.map("steps")["inside"] = 1

    async def payer() -> None:
        await both.wait()
        assert not desk.replica.is_in_transaction
        desk.views.map("payments")["inv-7"] = "paid"
        desk.views.text("log").append("payer")
        desk.views.counter("n").add(2)
        assert desk.replica.has_finished
        goes_on.set()

    results = await asyncio.gather(planner(), payer(), return_exceptions=True)
    assert [type(result) for result in results] == [OSError, type(None)]
    wanted = {"steps": {"s0": "before"}, "payments": {"inv-7": "paid"}, "log": "payer", "n": 2}
    assert desk.views.to_json() == wanted
    there = Desk(WRITER + 1)
    for made in desk.made:
        there.replica.apply(made.update)
    assert there.views.to_json() == wanted
    assert desk.replica.undo()
    assert content(desk) == {"steps": {"s0": "before"}, "payments": {"inv-7": "paid"}, "log": "payer"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
async def test_of_transactions_that_run_at_once_the_successful_ones_stay(seed: int) -> None:
    rng, desk = Random(seed), Desk()
    wanted: dict[str, JSON] = {}

    async def transact(name: str) -> None:
        fails, mine = rng.random() < 0.5, {}
        outside = pytest.raises(OSError) if fails else nullcontext()  # noqa: PT011 - it is ours
        with outside, desk.transaction():
            for number in range(rng.randrange(1, 5)):
                mine[f"{name}/{number}"] = desk.views.map("map")[f"{name}/{number}"] = rng.randrange(9)
                desk.views.text("text").append(f"{name} ")
                desk.views.list("list").append(name)
                desk.views.counter("n").add(1)
                await asyncio.sleep(0)
            if fails:
                raise OSError
        wanted.update({} if fails else mine)

    await asyncio.gather(*(transact(f"t{number}") for number in range(6)))
    names = [key.partition("/")[0] for key in wanted]
    shown = desk.views.to_json()
    assert shown["map"] == dict(sorted(wanted.items()))
    assert sorted(shown["text"].split()) == sorted(shown["list"]) == sorted(names)
    assert shown["n"] == len(wanted)
