"""Repeated use of a context: watch after a read, read a version, finish a claim, claim again."""

from __future__ import annotations

import time
from pathlib import Path
from unittest.mock import patch

import pycrdt
import pytest

from tallystick.contexts.seed import as_json
from tallystick.contexts.sqlite_store import SqliteStore
from tallystick.contexts.views.root import set_all_root_types
from tallystick.errors import Conflict
from tests.unit.client.contexts.test_replica import WRITER, Desk
from tests.unit.client.contexts.test_undo import EDITS
from tests.unit.client.contexts.views.claims_log import Log, Program


def test_what_was_only_looked_at_is_watched_all_the_same() -> None:
    from random import Random

    rng = Random(1)
    there = Desk(WRITER + 1)
    for edit in EDITS:
        edit(there.views, rng)
    here = Desk()
    for made in there.made:
        here.replica.apply(made.update)
    assert here.views.to_json() == there.views.to_json()
    set_all_root_types(here.replica.doc)
    here.replica.watch()
    for edit in EDITS:
        there.made.clear()
        while not there.made:
            edit(there.views, rng)
        assert [change for made in there.made for change in here.replica.apply(made.update)], edit.__name__


def test_a_stored_document_is_shown_as_the_open_one() -> None:
    from random import Random

    desk = Desk()
    for edit in EDITS * 5:
        edit(desk.views, Random(2))
    assert as_json(desk.doc.get_update()) == desk.views.to_json()


@pytest.mark.slow
def test_a_loop_over_a_large_board_or_map_takes_no_quadratic_time() -> None:
    desk = Desk()
    board = desk.views.board("tasks")
    with desk.transaction():
        for number in range(3000):
            board.add(f"t{number}", size=number)
    begun = time.process_time()
    assert all(fields["status"] == "open" for fields in board.values())
    assert sum(board[task]["size"] for task in board) == 3000 * 2999 // 2  # type: ignore[misc]
    assert time.process_time() - begun < 3  # it took 30 s
    board.set("t5", size=1)
    assert board["t5"]["size"] == 1
    with desk.transaction():
        board.set("t5", more=1)
        assert board["t5"] == {"more": 1, "size": 1, "status": "open"}
        board.remove("t5")
        assert "t5" not in board


def run(steps: object) -> object:
    """The result of a coroutine that never waits."""
    with pytest.raises(StopIteration) as done:
        steps.send(None)  # type: ignore[attr-defined]
    return done.value.value


def test_claims_are_ended_by_epoch_and_finished_tasks_reopened() -> None:
    log = Log()
    ann, bob = Program(log, "ann-1").claims, Program(log, "bob-1").claims
    claim = run(ann.claim("t", 3600, None))
    assert run(ann.remove("t", None, epoch=claim.epoch))  # type: ignore[attr-defined]
    assert not claim.is_held  # type: ignore[attr-defined]
    claim = run(ann.claim("t", 3600, None))
    assert not run(bob.remove("t", None, epoch=claim.epoch + 1))  # type: ignore[attr-defined]
    assert not run(bob.remove("t", None, epoch=None))
    with pytest.raises(Conflict, match="this program"):
        run(ann.claim("t", 3600, None))
    assert run(bob.remove("t", None, epoch=claim.epoch))  # type: ignore[attr-defined]
    again = run(ann.claim("t", 3600, None))
    assert not claim.is_held  # type: ignore[attr-defined]
    run(again.release())  # type: ignore[attr-defined]
    later = run(bob.claim("t", 3600, None))
    run(later.finish())  # type: ignore[attr-defined]
    assert not run(ann.remove("t", None, epoch=later.epoch))  # type: ignore[attr-defined]
    assert run(ann.remove("t", None, epoch=None))
    assert run(Program(log, "cat-1").claims.claim("t", 3600, None)).epoch > later.epoch  # type: ignore[attr-defined]


async def test_the_holder_of_claims_is_kept_but_not_in_a_copy(tmp_path: Path) -> None:
    path, copy = tmp_path / "plan.db", tmp_path / "copy.db"
    holders = []
    for place, new in ((path, "first"), (path, "second"), (copy, "third")):
        if place is copy:
            copy.write_bytes(path.read_bytes())
        store = SqliteStore(place, "me")
        await store.open()
        holders.append(await store.claims_holder(new))
        await store.close()
    assert holders == ["first", "first", "third"]


def test_roots_that_a_page_begins_later_are_watched() -> None:
    desk = Desk()
    desk.replica.watch()
    page = pycrdt.Doc({"title": pycrdt.Text(), "note": pycrdt.XmlFragment()}, client_id=7)
    told = []
    for word in ("one", "two"):
        page["title"].insert(0, word)
        page["note"].children.append(pycrdt.XmlElement("p", {}, [word]))
        changes = desk.replica.apply(page.get_update(desk.replica.state_vector()))
        told.append({change.path: change.new for change in changes})
    assert told == [{"/title/0": "one", "/note/0": ["<p>one</p>"]}, {"/title/0": "two", "/note/1": ["<p>two</p>"]}]


def test_a_text_is_read_again_only_after_edits_that_its_view_did_not_make() -> None:
    desk = Desk()
    text = desk.views.text("notes")
    text.append("héllo")
    with patch.object(pycrdt.Text, "__str__", autospec=True, side_effect=pycrdt.Text.__str__) as read:
        for _ in range(50):
            text.replace(2, 3, "😀")
        assert (str(text), read.call_count) == ("hé😀lo", 1)
    with desk.transaction():
        del desk.doc["notes"][0]
        assert str(text) == "é😀lo"
        del desk.doc["notes"][0:2]
        desk.doc["notes"].insert(0, "ü")
        assert str(text) == "ü😀lo"
