"""With an exact base, a node converts a late edit exactly or not at all, and keeps aside those that it holds."""

import json
import sqlite3
from contextlib import closing

import pytest

from tallystick._generated import maintenance_pb2, worker_pb2
from tallystick.errors import Corrupt
from tallystick_node.contexts.documents import epochs, kept_aside, late_updates, seal
from tests.unit.contexts.documents.helpers import FIRST, PLAN, Asker, Replica, context_id, merge_request


@pytest.fixture
def voter(tmp_path):
    yield from node_in(tmp_path / "voter")


@pytest.fixture
def learner(tmp_path):
    yield from node_in(tmp_path / "learner")


def node_in(folder):
    folder.mkdir()
    node = Asker(folder)
    yield node
    node.desk.close()


def compact(voter, *others, epoch=1):
    rebuild = worker_pb2.Rebuild(id=context_id(epoch=epoch))
    base = voter.rest(voter.ask(worker_pb2.Request(rebuild=rebuild)).data)
    start = worker_pb2.StartEpoch(id=context_id(epoch=epoch + 1), base=base, node_id="here")
    return [node.ask(worker_pb2.Request(start_epoch=start)).done.kept_aside for node in (voter, *others)]


def own(node, update, writer=FIRST):
    request = merge_request(update, writer=writer)
    request.merge.edit.node_id = "here"
    node.ask(request)


def late(node, update, writer=FIRST, epoch=2):
    request = merge_request(update, epoch=epoch, carry_over=True, writer=writer)
    request.merge.from_epoch = 1
    return node.ask(request).merged


def maintenance(node, **task):
    return node.ask(
        worker_pb2.Request(maintenance=maintenance_pb2.MaintenanceRequest(id=context_id(), **task))
    ).maintenance


def aside(node):
    return [change[:4] for edit in maintenance(node, list_after=0).late_edits for change in json.loads(edit.changes)]


def test_a_document_that_was_copied_takes_no_late_edit_but_knows_its_own(voter, monkeypatch):
    monkeypatch.setattr(epochs, "RENUMBERED_BYTES", 0)
    replica = Replica()
    voter.merge(sealed := replica.set("early", 1))
    compact(voter)
    edit = replica.set("late", 1)

    assert not late(voter, sealed).is_unconverted
    assert late(voter, edit).is_unconverted
    assert json.loads(voter.json(epoch=2)) == {"tasks": {"early": 1}}


def test_an_edit_that_missed_two_compactions_is_not_converted(voter):
    voter.merge(Replica(FIRST + 1).set("early", 1), writer=FIRST + 1)
    compact(voter)
    compact(voter, epoch=2)

    assert late(voter, Replica().set("late", 1), epoch=3).is_unconverted
    assert json.loads(voter.json(epoch=3)) == {"tasks": {"early": 1}}


def test_more_late_edits_than_a_node_converts_are_left_to_their_author(voter, monkeypatch):
    monkeypatch.setattr(late_updates, "CARRIED_UPDATES", 2)
    voter.merge(Replica(FIRST + 1).set("early", 1), writer=FIRST + 1)
    compact(voter)
    replica = Replica()

    assert [late(voter, replica.set(key, 1)).is_unconverted for key in "abc"] == [False, False, True]


def test_an_edit_that_pycrdt_cannot_describe_is_kept_aside_as_it_is(voter, learner, monkeypatch):
    def fail(*_):
        raise Corrupt("pycrdt panicked")

    monkeypatch.setattr(kept_aside, "changes_of_updates", fail)
    voter.merge(Replica(FIRST + 1).set("early", 1), writer=FIRST + 1)
    own(learner, edit := Replica().set("only here", 1))

    assert compact(voter, learner) == [0, 1]
    assert aside(learner) == [["", "set", None, edit.hex()]]


def test_a_trim_deletes_the_stored_updates_and_all_states_but_the_last(voter):
    replica = Replica()
    for number in range(2):
        voter.merge(replica.set("k", number))
        maintenance(voter, trim=True)
    database = voter.desk._database
    life = database.document(PLAN).life

    assert list(database.entries(life, 0, 2)) == []
    assert database.state(life, 1) is None
    voter.reopen()
    assert json.loads(voter.json()) == {"tasks": {"k": 1}}


def test_an_edit_that_builds_on_a_late_edit_of_another_writer_is_kept_aside(voter, learner):
    first, second = Replica(), Replica(FIRST + 1)
    for node in (voter, learner):
        node.merge(Replica(FIRST + 2).set("early", 1), writer=FIRST + 2)
    own(learner, edit := first.set("k", "first"))
    second.hear(edit)
    own(learner, second.set("k", "second"), second.writer)

    assert compact(voter, learner) == [0, 1]

    learner.reopen()
    assert json.loads(learner.json(epoch=2))["tasks"] == {"early": 1, "k": "first"}
    assert aside(learner) == [["/tasks/k", "set", "first", "second"]]
    learner.ask(worker_pb2.Request(forget=worker_pb2.Forget(guid=PLAN)))
    assert aside(learner)
    learner.ask(worker_pb2.Request(forget=worker_pb2.Forget(guid=PLAN, is_deleted=True)))
    assert aside(learner) == []


def test_a_deletion_beyond_a_seal_that_omits_its_deletions_is_not_lost(voter, learner, monkeypatch):
    monkeypatch.setattr(seal, "SEALED_DELETES_BYTES", 0)
    replica = Replica()
    written = replica.edit(lambda: replica.sequence().extend([1, 2]))
    for node in (voter, learner):
        node.merge(written)
    own(learner, replica.edit(lambda: replica.sequence().pop(0)))

    assert compact(voter, learner) == [0, 0]
    assert json.loads(learner.json(epoch=2))["notes"] == [2]


def test_edits_beyond_the_seal_are_kept_aside_although_their_history_was_trimmed(voter, learner):
    replica = Replica()
    written = replica.set("early", 1)
    for node in (voter, learner):
        node.merge(written)
    own(learner, replica.set("only here", 2))
    maintenance(learner, trim=True)

    assert compact(voter, learner) == [0, 1]
    assert aside(learner) == [["/tasks/only here", "set", None, 2]]


def test_late_edits_are_limited_and_listed_in_pages(voter, learner, monkeypatch):
    monkeypatch.setattr(epochs, "LATE_EDITS_KEPT", 3)
    monkeypatch.setattr(kept_aside, "PART_BYTES", 1)
    voter.merge(Replica(FIRST + 1).set("early", 1), writer=FIRST + 1)
    replica = Replica()
    own(learner, replica.edit(lambda: replica.map().update(dict.fromkeys("abcd", 1))))
    compact(voter, learner)

    first, *rest = maintenance(learner, list_after=0).late_edits
    assert [path for path, *_ in aside(learner)] == ["/tasks/b", "/tasks/c", "/tasks/d"]
    assert list(maintenance(learner, list_after=first.number).late_edits) == rest
    maintenance(learner, discard_through=first.number)
    assert list(maintenance(learner, list_after=0).late_edits) == rest
    assert not maintenance(learner, list_after=2**64 - 1).late_edits


def test_the_database_keeps_the_format_of_older_nodes_until_an_exact_epoch_starts(voter, tmp_path):
    def stored_format():
        with closing(sqlite3.connect(tmp_path / "voter" / "contexts.db")) as db:
            return db.execute("PRAGMA user_version").fetchone()[0]

    voter.merge(Replica().set("early", 1))
    maintenance(voter, trim=True)
    assert (aside(voter), stored_format()) == ([], 1)
    compact(voter)
    voter.reopen()
    assert (json.loads(voter.json(epoch=2)), stored_format()) == ({"tasks": {"early": 1}}, 2)
