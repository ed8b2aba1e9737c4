"""Which concurrent edits `overlaps` reports, in either order of their arrival, and that it reports no others."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import permutations

import pytest

from tallystick.contexts.context import Context
from tallystick.testing import SimCluster
from tests.simulated.contexts.scenarios import play

pytestmark = pytest.mark.slow

Edit = Callable[[Context], object]


def remove(plan: Context) -> None:
    plan.board("tasks").remove("t1")


def note(plan: Context) -> None:
    plan.board("tasks").set("t1", note="needs a password")


def add(plan: Context) -> None:
    plan.board("tasks").add("t1", title="Copy the files")


def finish(plan: Context) -> None:
    plan.board("tasks").set("t1", status="done")


def write(text: str) -> Edit:
    return lambda plan: plan.text("offer").set(text, base=str(plan.text("offer")))


async def overlaps(cluster: SimCluster, name: str, *edits: Edit, at_once: bool) -> list[tuple[str, str, set[str]]]:
    """Ann and Bob take turns with these edits. `at_once`: Bob makes the last one before he has the one before it."""
    async with (
        cluster.connect(actor="ann") as anns,
        cluster.connect(actor="bob", name=f"bob-{name}") as bobs,
        anns.context(name) as ann,
        bobs.context(name) as bob,
    ):
        for left, edit in zip(range(len(edits), 0, -1), edits, strict=True):
            plan = bob if left % 2 else ann
            if at_once and left == 2:
                cluster.partition([f"bob-{name}"], ["a"])
            edit(plan)
            if left == 1:
                cluster.heal()
            await plan.flush()
            await cluster.sleep(1)
        assert ann.to_json() == bob.to_json()
        return [(each.path, each.kind, {each.first.actor, each.second.actor}) async for each in ann.overlaps()]


def test_a_task_that_was_removed_while_another_agent_changed_it() -> None:
    async def scenario(cluster: SimCluster) -> None:
        histories: dict[str, tuple[Edit, ...]] = {"new": (add,), "again": (add, note, remove, add)}
        for name, before in histories.items():
            for change, field in ((note, "note"), (finish, "status")):
                for order, edits in enumerate(permutations((remove, change))):
                    found = await overlaps(cluster, f"{name}-{field}-{order}", *before, *edits, at_once=True)
                    assert found == [(f"/tasks/t1~1{field}", "delete", {"ann", "bob"})], (name, field, order)

    play(scenario)


def test_edits_of_a_task_one_after_another_or_of_different_fields_are_no_overlap() -> None:
    def untitle(plan: Context) -> None:
        plan.board("tasks").remove("t1", "title")

    def undo_removal(plan: Context) -> None:
        remove(plan)
        plan.undo()

    async def scenario(cluster: SimCluster) -> None:
        in_turn = (add, note, remove, note, finish, remove, add, finish, untitle, undo_removal, note, remove, finish)
        assert await overlaps(cluster, "in-turn", *in_turn, at_once=False) == []
        assert await overlaps(cluster, "both-remove", add, remove, remove, at_once=True) == []
        for order, edits in enumerate(permutations((untitle, note))):
            assert await overlaps(cluster, f"fields-{order}", add, *edits, at_once=True) == []

    play(scenario)


def test_a_task_that_a_restore_brings_back_is_no_overlap() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client, client.context("plan") as plan:
            note(plan)
            await plan.save_version("before")
            remove(plan)
            await plan.restore("before")
            assert "t1" in plan.board("tasks")
            assert [each async for each in plan.overlaps()] == []

    play(scenario)


def test_two_first_edits_of_a_root_are_no_overlap() -> None:
    async def scenario(cluster: SimCluster) -> None:
        edits = (lambda plan: plan.map("settings").update(logo=1), lambda plan: plan.map("settings").update(colour=2))
        assert await overlaps(cluster, "plan", *edits, at_once=True) == []

    play(scenario)


def test_two_changes_of_one_word_are_reported_and_those_of_different_words_are_not() -> None:
    async def scenario(cluster: SimCluster) -> None:
        before, ours = write("We pay 100 euros now."), write("We pay 200 euros now.")
        others = {"We pay 150 euros now.": 1, "We pay 150 dollars now.": 1, "We owe 150 euros now.": 1}
        for number, (text, count) in enumerate((others | {"We pay 100 dollars now.": 0}).items()):
            for order, edits in enumerate(permutations((ours, write(text)))):
                found = await overlaps(cluster, f"{number}-{order}", before, *edits, at_once=True)
                assert [(path, actors) for path, _, actors in found] == [("/offer", {"ann", "bob"})] * count, text
        assert await overlaps(cluster, "in-turn", before, write("We pay a lot."), ours, before, at_once=False) == []

    play(scenario)


LIST_EDITS: dict[str, Edit] = {
    "fill": lambda plan: plan.list("steps").extend([3, 1, 2]),
    "tick": lambda plan: plan.list("steps").__setitem__(0, "done"),
    "move": lambda plan: plan.list("steps").move(0, -1),
    "move another": lambda plan: plan.list("steps").move(-1, -2),
    "delete": lambda plan: plan.list("steps").pop(0),
}


@pytest.mark.parametrize(
    ("one", "other", "kinds"),
    [
        ("tick", "tick", ["insert"]),
        ("move", "tick", ["insert"]),
        ("move", "delete", ["delete"]),
        ("tick", "delete", ["delete"]),
        ("delete", "delete", []),
        ("move another", "delete", []),
    ],
)
def test_a_list_item_that_is_doubled_or_comes_back(one: str, other: str, kinds: list[str]) -> None:
    async def scenario(cluster: SimCluster) -> None:
        for order, edits in enumerate(permutations((LIST_EDITS[one], LIST_EDITS[other]))):
            found = await overlaps(cluster, f"at-once-{order}", LIST_EDITS["fill"], *edits, at_once=True)
            assert [(path.split("/")[1], *rest) for path, *rest in found] == [
                ("steps", kind, {"ann", "bob"}) for kind in kinds
            ]
        assert await overlaps(cluster, "in-turn", LIST_EDITS["fill"], *edits, at_once=False) == []

    play(scenario)


def test_a_rewrite_can_be_repeated_after_it_was_taken_back() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client, client.context("plan", seed={"offer": "old"}) as plan:
            plan.text("offer").set("new")
            plan.undo()
            with suppress(KeyError), plan.transaction():
                plan.text("offer").set("new")
                assert str(plan.text("offer")) == "new"
                raise KeyError
            plan.text("offer").set("new")
            assert str(plan.text("offer")) == "new"

    play(scenario)
