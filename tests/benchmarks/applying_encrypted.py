"""CPU time of applying an append to a plain and to an encrypted database, measured by turns:

python -m tests.benchmarks.applying_encrypted
"""

from __future__ import annotations

import statistics
import tempfile
from contextlib import closing
from pathlib import Path

from tallystick_node.storage.encryption.databases import encrypted_databases
from tests.benchmarks.applying import _Filled
from tests.plugins.encrypted_databases import KEYS

_AGENTS = (100, 10_000)
_TURNS = 3


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as one,
        tempfile.TemporaryDirectory() as other,
        encrypted_databases(Path(other), KEYS),
        closing(_Filled(Path(one) / "state.db")) as plain,
        closing(_Filled(Path(other) / "state.db")) as encrypted,
    ):
        for count in _AGENTS:
            turns = [[_append_us(database, count) for database in (plain, encrypted)] for _ in range(_TURNS)]
            plain_us, encrypted_us = map(statistics.median, zip(*turns, strict=True))
            print(f"{count:>6} agents: {plain_us:.0f} us plain, {encrypted_us:.0f} us encrypted")


def _append_us(database: _Filled, agents: int) -> float:
    database.fill(agents)  # also empties the WAL
    return database.append_us(is_new=False)


if __name__ == "__main__":
    main()
