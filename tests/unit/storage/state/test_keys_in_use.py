"""The cache of idempotency keys never mistakes a stored key for a new one."""

from __future__ import annotations

from pathlib import Path

import pytest

from tallystick_node.storage import limits
from tallystick_node.storage.state.caches import FEW_KEYS, LOOK_UPS_BEFORE_LOADING, KeyCache
from tallystick_node.storage.state.database import Database
from tests.unit.storage.state.helpers import append, apply_each, set_op


class Stored:
    """What the database has, and how often it was asked."""

    def __init__(self, **keys: list[str]) -> None:
        self.keys = {int(name[1:]): each for name, each in keys.items()}
        self.loaded: list[int] = []

    def load(self, log_number: int, limit: int | None) -> list[str]:
        self.loaded.append(log_number)
        return self.keys.get(log_number, [])[:limit]


def test_new_log_needs_no_loading() -> None:
    stored = Stored()
    keys = KeyCache(stored.load)
    keys.add(1, "a", is_first=True)
    keys.add(1, "b", is_first=False)
    assert [keys.may_have(1, key) for key in "abc"] == [True, True, False]
    assert stored.loaded == []


def test_few_keys_are_loaded_at_once() -> None:
    stored = Stored(_1=[str(number) for number in range(FEW_KEYS)])
    keys = KeyCache(stored.load)
    keys.add(1, "0", is_first=False)  # it has others, so this one alone says nothing
    assert [keys.may_have(1, key) for key in ("c", "0", str(FEW_KEYS - 1))] == [False, True, True]
    assert stored.loaded == [1]


def test_many_keys_are_loaded_once_their_log_is_in_use() -> None:
    stored = Stored(_1=["a", *map(str, range(FEW_KEYS))])
    keys = KeyCache(stored.load)
    keys.add(1, "b", is_first=False)
    stored.keys[1].append("b")
    answers = [keys.may_have(1, "c") for _ in range(LOOK_UPS_BEFORE_LOADING + 1)]
    assert answers == [True] * (LOOK_UPS_BEFORE_LOADING - 1) + [False] * 2
    assert [keys.may_have(1, key) for key in "ab"] == [True, True]
    assert stored.loaded == [1, 1]


def test_limits_drop_the_logs_used_longest_ago(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOGS_IN_MEMORY", 2)
    monkeypatch.setattr(limits, "KEYS_IN_MEMORY", 3)
    stored = Stored()
    keys = KeyCache(stored.load)
    for log in (1, 2):
        keys.add(log, "a", is_first=True)
    assert not keys.may_have(1, "x")
    keys.add(3, "a", is_first=True)
    assert stored.loaded == []
    assert [keys.may_have(log, "x") for log in (1, 3)] == [False, False]
    assert stored.loaded == []
    keys.add(3, "b", is_first=False)
    assert keys.count == 3
    keys.add(3, "c", is_first=False)
    assert keys.count == 3
    assert not keys.may_have(3, "x")
    assert stored.loaded == []
    assert not keys.may_have(1, "x")
    assert stored.loaded == [1]


def test_forgets_what_it_is_told_to() -> None:
    stored = Stored()
    keys = KeyCache(stored.load)
    keys.add(1, "a", is_first=True)
    keys.add(2, "a", is_first=True)
    keys.drop(1)
    assert (keys.may_have(1, "x"), stored.loaded) == (False, [1])
    assert (keys.may_have(2, "x"), stored.loaded) == (False, [1])
    keys.clear()
    assert keys.count == 0
    assert (keys.may_have(2, "x"), stored.loaded) == (False, [1, 2])


def write(agent: str):
    return append([set_op("/x", "1")], agent=agent, key="k")


@pytest.mark.parametrize("fails_between", [False, True])
def test_retry_finds_a_buffered_key_of_a_log_that_left_the_cache(tmp_path: Path, monkeypatch, fails_between) -> None:
    monkeypatch.setattr(limits, "LOGS_IN_MEMORY", 1)
    database = Database.open(tmp_path / "state.db", waiting_commands=100)
    first, _ = apply_each(database, write("a"), write("b"))
    if fails_between:  # the retry writes the buffered rows, and the second entry rolls that back
        entry = (database.applied_index + 1, 1, [write("a")], None)
        with pytest.raises(ValueError, match="comes after"):
            database.apply([entry, entry])
    (again,) = apply_each(database, write("a"))
    assert (again.outcome.replayed, again.outcome.position) == (True, first.outcome.position)
    database.close()


def test_keys_of_a_log_are_loaded_without_a_scan_of_the_buffered_keys_of_others(tmp_path: Path) -> None:
    """A scan for each log would make the time of a large `apply` quadratic."""

    class NotScanned(dict):
        def __iter__(self):
            pytest.fail("the buffered keys were scanned")

    database = Database.open(tmp_path / "state.db", waiting_commands=100)
    apply_each(database, write("a"))
    database.commit()
    apply_each(database, write("b"))
    tables = database._tables
    tables._keys = NotScanned(tables._keys)
    assert tables._keys_of(1, None) == ["k"]
    database.close()
