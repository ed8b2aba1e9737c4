"""Update validation: refused, waiting for dependencies, or ready to apply."""

from __future__ import annotations

import pytest
from pycrdt import Array, Doc, Map

from tallystick.errors import Invalid, QuotaExceeded, Reason
from tallystick_node.contexts.limits import DRAWN_WRITERS_END, FIRST_WRITER, LAST_CLOCK, LAST_WRITER
from tallystick_node.contexts.updates.validation import UpdateLimits, UpdateSender, ValidatedUpdate, validate_update

from .build_updates import item, update

ME = FIRST_WRITER + 7
OTHER = FIRST_WRITER + 8


def refusal(
    data: bytes, known: dict[int, int], *, writer: int = ME, origin: UpdateSender = UpdateSender.CLIENT
) -> Reason:
    with pytest.raises((Invalid, QuotaExceeded)) as caught:
        validate_update(data, known, origin=origin, writer=writer)
    return caught.value.reason


def by_me(data: bytes, known: dict[int, int]) -> ValidatedUpdate:
    return validate_update(data, known, origin=UpdateSender.CLIENT, writer=ME)


def test_the_26_bytes_that_kill_pycrdt_are_refused() -> None:
    killer = bytes.fromhex("0103080001010161ffffffff0f08010161017e08010161017e00")
    assert refusal(killer, {}, origin=UpdateSender.PEER) is Reason.MALFORMED_UPDATE


def test_an_edit_is_admitted_once_and_then_not_novel() -> None:
    doc: Doc[Map[str]] = Doc(client_id=ME)
    doc.get("m", type=Map)["k"] = "v"
    first = by_me(doc.get_update(), {})
    assert (first.lacks, first.is_novel, first.written, first.after) == (False, True, {ME: (0, 1)}, {ME: 1})
    again = by_me(doc.get_update(), first.after)
    assert (again.lacks, again.is_novel, again.written) == (False, False, {})


def test_what_was_known_may_be_repeated_and_is_told_since_it_may_be_a_lie() -> None:
    lie = update({OTHER: (0, [item(8, bytes([1, 121]), parent="a")]), ME: (0, [item(parent="a")])})
    assert by_me(lie, {OTHER: 1}).repeats
    assert not by_me(update({ME: (1, [item(parent="a")])}), {OTHER: 1, ME: 1}).repeats


def test_a_hole_before_it_makes_an_update_wait() -> None:
    later = update({ME: (5, [item(parent="a")])})
    assert by_me(later, {ME: 4}).lacks
    assert not by_me(later, {ME: 5}).lacks


def test_a_hole_within_it_makes_an_update_wait_unless_it_is_known() -> None:
    holed = update({ME: (0, [item(parent="a"), bytes([10, 3]), item(parent="a")])})
    assert by_me(holed, {}).lacks
    assert not by_me(holed, {ME: 4}).lacks


@pytest.mark.parametrize(
    "refers", [item(origin=(OTHER, 9)), item(right_origin=(OTHER, 9)), item(parent=(OTHER, 9))], ids=["l", "r", "p"]
)
def test_a_reference_to_what_is_not_here_makes_an_update_wait(refers: bytes) -> None:
    refers = update({ME: (0, [refers])})
    assert by_me(refers, {OTHER: 9}).lacks
    assert not by_me(refers, {OTHER: 10}).lacks


def test_a_deletion_of_what_is_not_here_makes_an_update_wait() -> None:
    deletes = update({}, {OTHER: [(0, 10)]})
    assert by_me(deletes, {OTHER: 9}).lacks
    assert not by_me(deletes, {OTHER: 10}).lacks


def test_a_client_advances_its_own_writer_alone() -> None:
    both = update({OTHER: (0, [item(parent="a")]), ME: (0, [item(parent="a")])})
    assert refusal(both, {}) is Reason.FOREIGN_WRITER
    assert by_me(both, {OTHER: 1}).written == {ME: (0, 1)}


def test_a_peer_advances_any_writer() -> None:
    both = update({OTHER: (0, [item(parent="a")]), ME: (0, [item(parent="a")])})
    assert validate_update(both, {}, origin=UpdateSender.PEER).after == {ME: 1, OTHER: 1}


def test_a_seed_is_of_the_first_writer_alone() -> None:
    assert validate_update(update({1: (0, [item(parent="a")])}), {}, origin=UpdateSender.SEED).written == {1: (0, 1)}
    assert refusal(update({2: (0, [item(parent="a")])}), {}, origin=UpdateSender.SEED) is Reason.FOREIGN_WRITER


@pytest.mark.parametrize("writer", [2, 77, FIRST_WRITER - 1, DRAWN_WRITERS_END, LAST_WRITER])
def test_a_web_client_brings_edits_of_any_ids_that_pages_draw(writer: int) -> None:
    several = update({writer: (0, [item(parent="a")]), 5: (0, [item(parent="a")])})
    assert set(validate_update(several, {}, origin=UpdateSender.WEB).written) == {writer, 5}


@pytest.mark.parametrize("writer", [1, FIRST_WRITER, DRAWN_WRITERS_END - 1])
def test_a_web_client_brings_edits_of_agents_only_if_they_are_named(writer: int) -> None:
    foreign = update({writer: (3, [item(parent="a")])})
    assert refusal(foreign, {writer: 3}, origin=UpdateSender.WEB) is Reason.FOREIGN_WRITER
    assert validate_update(foreign, {writer: 3}, origin=UpdateSender.WEB, web_writers=(writer,)).written


def test_structs_that_wait_for_each_other_are_refused() -> None:
    circle = update({ME: (0, [item(origin=(OTHER, 0))]), OTHER: (0, [item(origin=(ME, 0))])})
    assert refusal(circle, {}, origin=UpdateSender.PEER) is Reason.MALFORMED_UPDATE
    assert not validate_update(circle, {ME: 1}, origin=UpdateSender.PEER).lacks


def test_structs_that_build_on_each_other_in_turns_are_admitted() -> None:
    doc: Doc[Array[int]] = Doc(client_id=ME)
    other: Doc[Array[int]] = Doc(client_id=OTHER)
    for turn in range(20):
        now, then = (doc, other) if turn % 2 else (other, doc)
        now.get("a", type=Array).append(turn)
        then.apply_update(now.get_update(then.get_state()))
    admitted = validate_update(doc.get_update(), {}, origin=UpdateSender.PEER)
    assert admitted.update.links
    assert admitted.after == {ME: 10, OTHER: 10}


def test_a_document_takes_no_more_writers_than_its_bound() -> None:
    third = update({ME: (0, [item(parent="a")])})
    with pytest.raises(QuotaExceeded):
        validate_update(third, {5: 1, 6: 1}, origin=UpdateSender.PEER, bounds=UpdateLimits(writers=2))
    assert validate_update(third, {5: 1, ME: 1}, origin=UpdateSender.PEER, bounds=UpdateLimits(writers=2)).written == {}


def test_an_update_beyond_the_bound_is_refused_unread() -> None:
    with pytest.raises(Invalid) as caught:
        validate_update(bytes(11), {}, origin=UpdateSender.PEER, bounds=UpdateLimits(update_bytes=10))
    assert caught.value.reason is Reason.TOO_LARGE


def test_clocks_end_where_yrs_can_still_count() -> None:
    last = update({ME: (LAST_CLOCK - 1, [item(parent="a")])})
    assert not by_me(last, {ME: LAST_CLOCK - 1}).lacks
    assert refusal(update({ME: (LAST_CLOCK, [item(parent="a")])}), {ME: LAST_CLOCK}) is Reason.MALFORMED_UPDATE
    assert refusal(update({}, {OTHER: [(1, LAST_CLOCK + 1)]}), {}) is Reason.MALFORMED_UPDATE
