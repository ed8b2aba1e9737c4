"""Plain names beside older public ones: both mean the same, and both stay."""

from __future__ import annotations

import pytest

from scripts import check_words
from tallystick import Revision, Snapshot, contexts, history, outbox, schemas
from tallystick.outbox import EntryResult, Fate, ReconcileReport
from tallystick.sync import SyncClient


def test_functions_and_classes() -> None:
    assert history.oldest_kept_state is history.beginning
    assert schemas.MigrationResult is schemas.Brought
    assert schemas.SupportedSchema is schemas.Known
    assert contexts.ChangeOrLagged == contexts.Told
    assert outbox.EntryResult is outbox.Settled


def test_attributes() -> None:
    result = EntryResult(1, Fate.REBASED)
    assert result.outcome is result.fate
    assert outbox.Entry(1, (), "key", fate=Fate.REFUSED).outcome is Fate.REFUSED
    assert ReconcileReport((result,), "", 0, 1).results == (result,)
    assert Snapshot({}, 0, Revision(0, 0), given_version=3).program_version == 3
    assert not hasattr(SyncClient, "runtime"), "it belongs to the event loop"


@pytest.mark.long
def test_unclear_words_are_refused_but_not_in_code() -> None:
    assert list(check_words.problems("no room on the disk")) == ['"room" is unclear here; write "space"']
    assert not list(check_words.problems("{room} bytes are free; see `disk_has_room` for rooms"))
    assert check_words.main() == 0
