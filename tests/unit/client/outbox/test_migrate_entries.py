"""Entries of an outbox whose program was updated: their effect is the same in the new version."""

from __future__ import annotations

from typing import Any

import pytest

from tallystick import Invalid, Mutation, Operation, ops
from tallystick._model.json import decode
from tallystick.errors import Conflict
from tallystick.outbox.apply_operations import apply
from tallystick.outbox.entries import Base, Entry, Fate
from tallystick.outbox.stored_entries import migrate_entries
from tallystick.schemas import Upcaster, upcaster
from tallystick.schemas.upcasters import UpcasterChain


@upcaster("state", from_version=1)
def listed(state: Any) -> Any:
    """Members become items, and one is left out."""
    return {"items": [[name, state[name]] for name in sorted(state) if name != "old"]}


@upcaster("state", from_version=2)
def counted(state: Any) -> Any:
    return {**state, "count": len(state["items"])}


def chain(*upcasters: Upcaster, version: int = 0) -> UpcasterChain:
    return UpcasterChain.of(listed.subject, upcasters, version)


def entry(number: int, *made: Operation, version: int = 0, **more: Any) -> Entry:
    mutation = Mutation(operations=made, schema_version=version, id=bytes([number]))
    return Entry(number, (mutation, Mutation.event("note", number)), f"k{number}", **more)


def states(base: Base, entries: list[Entry]) -> list[Any]:
    found = [decode(base.state_json)]
    for each in entries:
        found.append(apply(found[-1], each.mutations))
    return found


BASE = Base(3, b'{"a":1,"old":0}', 1)


def test_after_each_entry_the_state_is_the_migrated_one() -> None:
    entries = [
        entry(1, ops.set("/b", 2)),
        entry(2, ops.set("/old", 9), attempt=b"sent"),
        entry(3, ops.delete("/a"), ops.increment("/b"), version=1),
    ]
    wanted = [listed(state) for state in states(BASE, entries)]
    migrated = migrate_entries(BASE, entries, chain(listed))
    assert migrated is not None
    base, made = migrated
    assert (base.seq, base.version) == (3, 2) and states(base, made) == wanted
    for before, after in zip(entries, made, strict=True):
        assert (after.number, after.key, after.attempt) == (before.number, before.key, before.attempt)
        assert [each.id for each in after.mutations] == [each.id for each in before.mutations]
        assert after.mutations[0].schema_version == 2 and after.mutations[1] == before.mutations[1]
    assert migrate_entries(base, made, chain(listed)) is None


def test_entries_of_several_updates_follow_each_other() -> None:
    entries = [entry(1, ops.set("/b", 2)), entry(2, ops.append("/items", ["c", 3]), version=2)]
    migrated = migrate_entries(BASE, entries, chain(listed, counted))
    assert migrated is not None
    assert states(*migrated)[-1] == {"items": [["a", 1], ["b", 2], ["c", 3]], "count": 3}


def test_a_new_agent_has_no_state_to_migrate() -> None:
    migrated = migrate_entries(Base(0, b"{}"), [entry(1, ops.set("/a", 1), version=1)], chain(listed))
    assert migrated is not None and states(*migrated) == [{}, {"items": [["a", 1]]}]
    assert migrate_entries(Base(0, b"{}"), [], chain(listed)) is None
    assert migrate_entries(Base(0, b"{}"), [entry(1, ops.set("/a", 1), version=2)], chain(listed)) is None


def test_a_change_of_many_places_is_one_replacement() -> None:
    value = {str(number): number for number in range(300)}
    made = entry(1, ops.merge("", value))
    migrated = migrate_entries(BASE, [made], chain(listed))
    assert migrated is not None and states(*migrated)[-1] == listed({"a": 1, **value})
    assert len(migrated[1][0].mutations[0].operations) <= 100


def test_refused_entries_and_those_that_need_them_stay_as_they_are() -> None:
    refused, needs_it = entry(1, ops.set("/x", {}), fate=Fate.REFUSED), entry(2, ops.delete("/x"))
    migrated = migrate_entries(BASE, [refused, needs_it, entry(3, ops.set("/b", 2))], chain(listed))
    assert migrated is not None
    assert [each.number for each in migrated[1]] == [2, 3] and migrated[1][0] == needs_it


def test_a_missing_upcaster_and_a_newer_file_are_refused() -> None:
    with pytest.raises(Invalid, match="no upcaster starts at version 1 of state"):
        migrate_entries(BASE, [], chain(version=2))
    with pytest.raises(Conflict, match="has version 3 of state, but this program supports version 2"):
        migrate_entries(BASE, [entry(1, ops.set("/a", 1), version=3)], chain(listed))
