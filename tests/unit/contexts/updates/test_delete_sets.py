"""Adding to a large set of deletions gives the right result, and doesn't encode all of it again."""

from __future__ import annotations

from itertools import combinations
from unittest.mock import patch

from tallystick_node.contexts.updates import delete_sets


def test_a_range_is_merged_at_every_place():
    known = ((2, 4), (5, 6), (8, 11), (13, 14))
    for added in combinations(range(17), 2):
        assert delete_sets.merge({1: known}, {1: (added,)}) == {1: delete_sets.normalize([*known, added])}


def test_only_the_end_of_a_growing_set_is_encoded_again():
    known = {1: tuple((clock, clock + 1) for clock in range(0, 8400, 4))}
    delete_sets.encode(known)
    grown = delete_sets.merge(known, {1: ((9000, 9001),)})
    with patch.object(delete_sets, "write_number", wraps=delete_sets.write_number) as written:
        assert delete_sets.decode(delete_sets.encode(grown)) == grown
    assert written.call_count < 600
    changed = delete_sets.merge(grown, {1: ((1, 2), (4002, 4003))})
    assert delete_sets.decode(delete_sets.encode(changed)) == changed
