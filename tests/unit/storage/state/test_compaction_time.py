"""The cost of log compaction while it blocks the event loop."""

from __future__ import annotations

from pathlib import Path

import pytest

from tallystick_node.core.retention import CompactLog, CompactResult, PinCheckpoint
from tallystick_node.storage.state import rebuild
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.verify import verify
from tests.unit.storage.state.helpers import START_MS, append, apply_each, checkpoint, set_op, target

COUNT = 100


@pytest.mark.slow
def test_states_that_stay_are_made_one_of_the_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each mutation is gone through once, however many points of the log are pinned."""
    database = Database.open(tmp_path / "one.db", state_cache_bytes=2**20)
    for seq in range(1, COUNT + 1):
        pin = PinCheckpoint(START_MS, target(), f"c{seq}", is_pinned=True)
        apply_each(database, append([set_op("/n", str(seq))]), checkpoint(f"c{seq}"), pin)
    replayed = 0
    replay = rebuild.apply_row

    def counted(*args: object) -> bytes:
        nonlocal replayed
        replayed += 1
        return replay(*args)  # type: ignore[arg-type]

    monkeypatch.setattr(rebuild, "apply_row", counted)
    hash_ = database.reads.mutations(target(), COUNT - 1, 1).items[0].hash
    (done,) = apply_each(database, CompactLog(START_MS, target(), COUNT + 1, hash_, "keeper"))
    assert isinstance(done.outcome, CompactResult) and done.outcome.anchor_seq == COUNT - 1
    assert 0 < replayed <= COUNT
    verify(database._sql)
    database.close()
