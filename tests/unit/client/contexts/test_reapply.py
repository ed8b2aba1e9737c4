"""Edits are made again only where their place is certain; all others are handed back, readable."""

from __future__ import annotations

import random
from collections.abc import Callable, Container

import pycrdt
import pytest

from tallystick.contexts.changes import ChangeKind
from tallystick.contexts.edit_changes import changes_of_updates, types_of, without_insertions
from tallystick.contexts.reapply import PendingEdit, Reapplier, Roots
from tallystick.contexts.views.root import kinds_in, set_all_root_types
from tallystick.errors import Conflict, Reason
from tests.unit.client.contexts.test_replica import WRITER, Desk, row_of


def copy_of(desk: Desk, writer: int = WRITER + 1) -> Desk:
    other = Desk(writer)
    other.replica.apply(desk.doc.get_update())
    return other


def made_again(
    author: Desk, target: Desk, edit: Callable[[], object], refused: Container[int] = ()
) -> list[PendingEdit]:
    """Lets the author edit, makes the edits again in the target, and returns those that are handed back."""
    before, first = author.doc.get_update(), len(author.made)
    edit()
    set_all_root_types(author.doc)
    roots, rows = Roots(types_of(author.doc), kinds_in(author.doc)), [row_of(made) for made in author.made[first:]]
    found = changes_of_updates(before, [row.update for row in rows], roots.types)
    edits = [PendingEdit(row, changes) for row, changes in zip(rows, found, strict=True)]
    reapplier = Reapplier(before, target.doc.get_update(), roots)
    for name, kind in roots.types.items():
        target.doc.get(name, type=kind)
    for index, each in enumerate(edits):
        each.error = Conflict("refused") if index in refused else None
        reapplier.decide(each, Conflict("no place", reason=Reason.EPOCH_CONFLICT))
        with target.transaction():
            for action in each.actions:
                action(target.doc)
    return [each for each in edits if each.error is not None]


def test_a_deletion_is_handed_back_with_its_content_if_others_changed_the_sequence() -> None:
    ann = Desk()
    ann.views.list("l").extend(["old", "kept"])
    ann.views.text("t").append("é draft text")
    bob = copy_of(ann)
    bob.views.list("l").insert(0, "new")
    bob.views.text("t").insert(0, "URGENT: ")

    back = made_again(ann, bob, lambda: (ann.views.list("l").pop(0), ann.views.text("t").delete(2, 8)))

    assert bob.views.to_json() == {"l": ["new", "old", "kept"], "t": "URGENT: é draft text"}
    changes = [(change.path, change.kind, change.old) for edit in back for change in edit.changes.changes]
    assert changes == [("/l/0", ChangeKind.REMOVE, ["old"]), ("/t/2", ChangeKind.REMOVE, "draft ")]


def test_both_ends_of_a_changed_sequence_are_certain_places_and_its_middle_is_not() -> None:
    ann = Desk()
    items = ann.views.list("l")
    items.extend(["a", "b"])
    bob = copy_of(ann)
    bob.views.list("l").extend(["c"])

    def edit() -> None:
        items.insert(1, "middle")
        items.append("end")
        items.insert(0, "start")
        items.insert(1, "beside start")
        items.remove("end")
        items.append("new end")

    (back,) = made_again(ann, bob, edit)

    assert back.changes.changes[0].new == ["middle"]
    assert list(bob.views.list("l")) == ["start", "beside start", "a", "b", "c", "new end"]


def test_a_key_is_deleted_only_with_the_value_that_its_author_saw() -> None:
    ann = Desk()
    ann.views.map("m").set_many({"same": 1, "replaced": 1})
    bob = copy_of(ann)
    bob.views.map("m")["replaced"] = 2

    assert made_again(ann, bob, ann.views.map("m").clear) == []
    assert bob.views.to_json() == {"m": {"replaced": 2}}


def test_edits_after_a_refused_one_are_made_unless_they_build_on_it() -> None:
    ann = Desk()
    text, keys = ann.views.text("t"), ann.views.map("m")
    text.append("one two")
    bob = copy_of(ann)

    def edit() -> None:
        with ann.transaction():
            text.insert(0, "REFUSED ")
            keys["k"] = 1
            ann.views.counter("c").add(100)
        text.insert(8, "more ")  # continues the refused text
        text.delete(13, 17)
        del keys["k"]
        ann.views.counter("c").add(5)

    back = made_again(ann, bob, edit, refused={0})

    assert [edit.changes.changes[0].path for edit in back[1:]] == ["/t/8", "/m/k"]
    assert bob.views.to_json() == {"t": "two", "c": 5}


def test_an_edit_is_made_as_a_whole_or_not_at_all() -> None:
    ann = Desk()
    ann.views.list("todo").append("task")
    bob = copy_of(ann)
    bob.views.list("todo").append("other")

    def edit() -> None:
        with ann.transaction():
            ann.views.list("done").append(ann.views.list("todo").pop())

    assert len(made_again(ann, bob, edit)) == 1
    assert list(bob.views.list("done")) == []


@pytest.mark.parametrize("is_changed", [False, True])
def test_a_nested_type_is_edited_only_in_a_root_that_nobody_changed(*, is_changed: bool) -> None:
    ann = Desk()
    with ann.transaction():
        rows = ann.doc.get("rows", type=pycrdt.Array)
        rows.append(pycrdt.Map({"n": 1}))
    bob = copy_of(ann)
    there = bob.doc.get("rows", type=pycrdt.Array)
    if is_changed:
        there.insert(0, pycrdt.Map({"n": 0}))

    back = made_again(ann, bob, lambda: rows[0].update({"n": 2}))

    assert (there.to_py(), len(back)) == (([{"n": 0}, {"n": 1}], 1) if is_changed else ([{"n": 2}], 0))


def test_an_edit_that_builds_on_unknown_items_is_handed_back_and_not_dropped() -> None:
    author = Desk(WRITER)
    text = author.doc.get("notes", type=pycrdt.Text)
    for word in ("one", " two"):
        with author.transaction():
            text += word
    roots, row, empty = Roots(types_of(author.doc), {}), row_of(author.made[-1]), b"\x00\x00"
    edit = PendingEdit(row, changes_of_updates(empty, [row.update], roots.types)[0])
    Reapplier(empty, empty, roots).decide(edit, error := Conflict("no place"))
    assert edit.error is error


def test_formatting_is_handed_back() -> None:
    ann = Desk()
    ann.views.text("t").append("plain")
    bob = copy_of(ann)

    (back,) = made_again(ann, bob, lambda: ann.doc.get("t", type=pycrdt.Text).format(0, 2, {"bold": True}))

    assert back.changes.changes[0].new == {"bold": True}


def test_insertions_are_readable_from_a_document_that_has_them_already() -> None:
    ann = Desk()
    ann.views.text("t").append("old")
    ann.views.text("t").append(" new")
    ann.views.map("m")["k"] = 1
    updates = [made.update for made in ann.made[1:]]

    found = changes_of_updates(without_insertions(ann.doc.get_update(), updates), updates)

    assert [(change.path, change.new) for each in found for change in each.changes] == [("/t/3", " new"), ("/m/k", 1)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_random_edits_insert_and_remove_exactly_what_their_author_did(seed: int) -> None:
    rng, ann = random.Random(seed), Desk()
    ann.views.list("l").extend(range(8))
    bob, fresh = copy_of(ann), iter(range(100, 1000))

    def edit(desk: Desk, count: int) -> list[tuple[set[object], set[object]]]:
        items, made = desk.views.list("l"), []
        for _ in range(count):
            before = set(items)
            with desk.transaction():
                if items and rng.random() < 0.5:
                    at = rng.randrange(len(items))
                    del items[at : at + rng.randint(1, 3)]
                items.insert(rng.choice((0, len(items), rng.randint(0, len(items)))), next(fresh))
            made.append((set(items) - before, before - set(items)))
        return made

    edit(bob, seed % 2 * 3)
    wanted, made, first = set(bob.views.list("l")), list[tuple[set[object], set[object]]](), len(ann.made)

    back = made_again(ann, bob, lambda: made.extend(edit(ann, 12)), refused=set(rng.sample(range(12), seed % 3)))

    for local, (added, removed) in zip(ann.made[first:], made, strict=True):
        if local.update not in {each.row.update for each in back}:
            assert removed <= wanted
            wanted = (wanted - removed) | added
    there = list(bob.views.list("l"))
    assert sorted(there) == sorted(wanted)
    seen = list(ann.views.list("l"))
    assert [item for item in there if item in seen] == [item for item in seen if item in there]
    assert seed % 6 or there == seen
