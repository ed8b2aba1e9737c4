"""The search for the seed of a guard, and the file that stores such seeds."""

from contextlib import contextmanager

import pytest

from tests.mutants import guard, search

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _own_file(tmp_path, monkeypatch):
    (path := tmp_path / "seeds.json").write_text('{"example": 7, "applied-once": 1, "votes-count-once": 2}')
    for module in (guard, search):
        monkeypatch.setattr(module, "SEEDS_FILE", path)


def searched(*, fail_without, fail_always=()):
    """Return the seed that the search finds, and the seeds that it has tried without the guard."""
    removals, tried = [], []

    @contextmanager
    def removed():
        removals.append(True)
        yield
        removals.clear()

    def run(seed):
        tried.extend([seed] if removals else [])
        return "lost" if seed in fail_always or (removals and seed in fail_without) else None

    return search.search(guard.Guard("example", removed, run), range(3)).seed, tried


def test_a_stored_seed_needs_no_search():
    assert searched(fail_without={1, 7}) == (7, [7])


def test_a_stale_seed_falls_back_to_a_search():
    assert searched(fail_without={1}) == (1, [7, 0, 1])


def test_a_guard_is_missed_if_no_seed_fails_or_one_fails_with_it_too():
    assert searched(fail_without=()) == (None, [7, 0, 1, 2])
    assert searched(fail_without={1}, fail_always={7}) == (None, [7])


def test_renewing_keeps_the_other_seeds_and_drops_those_of_deleted_guards():
    search.renew({"applied-once": 5})
    assert guard.stored_seeds() == {"applied-once": 5, "votes-count-once": 2}
