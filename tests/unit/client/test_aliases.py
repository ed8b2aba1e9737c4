"""Plain names beside older public ones: both mean the same, and both stay."""

from __future__ import annotations

from inspect import getattr_static

import pytest
from click.testing import CliRunner

from scripts import check_words
from tallystick import Revision, Snapshot, connect, contexts, history, outbox, schemas, testing
from tallystick.outbox import EntryResult, Fate, ReconcileReport
from tallystick.sync import SyncClient
from tallystick_node.cli import main


def test_functions_and_classes() -> None:
    assert history.oldest_kept_state is history.beginning
    assert schemas.MigrationResult is schemas.Brought
    assert schemas.SupportedSchema is schemas.Known
    assert contexts.ChangeOrLagged == contexts.Told
    assert outbox.EntryResult is outbox.Settled
    assert testing.check_revisions is testing.check_witness
    for cluster in (testing.LocalCluster, testing.SyncLocalCluster):
        assert getattr_static(cluster, "connect_via") is getattr_static(cluster, "connect_beside")


def test_attributes() -> None:
    result = EntryResult(1, Fate.REBASED)
    assert result.outcome is result.fate
    assert outbox.Entry(1, (), "key", fate=Fate.REFUSED).outcome is Fate.REFUSED
    assert ReconcileReport((result,), "", 0, 1).results == (result,)
    assert Snapshot({}, 0, Revision(0, 0), given_version=3).program_version == 3
    client = connect("127.0.0.1:1", namespace="demo")
    assert client.runtime is client.outside
    assert not hasattr(SyncClient, "runtime"), "it belongs to the event loop, as `outside` does"


def test_commands() -> None:
    for group, old, plain in (("context", "who", "presence"), ("member", "lead", "transfer-leadership")):
        listed = CliRunner().invoke(main, [group, "--help"]).output
        assert f"  {plain} " in listed and f"  {old} " in listed
        older, newer = (CliRunner().invoke(main, [group, name, "--help"]).output for name in (old, plain))
        assert older.replace(f"{group} {old}", f"{group} {plain}") == newer


@pytest.mark.long
def test_unclear_words_are_refused_but_not_in_code() -> None:
    assert list(check_words.problems("no room on the disk")) == ['"room" is unclear here; write "space"']
    assert not list(check_words.problems("{room} bytes are free; see `disk_has_room` for rooms"))
    assert check_words.main() == 0
