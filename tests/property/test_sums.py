"""The optimized row checksums equal `row_sum`, so databases of earlier versions remain readable."""

from __future__ import annotations

import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tallystick_node.core.workflows.records import RunRecord, RunStatus
from tallystick_node.storage.checksums import event_sum, key_sum, log_sum, row_sum
from tallystick_node.storage.state.workflow_schema import RUN_COLUMNS, portable, run_sum

NUMBERS = st.integers(0, 2**63 - 1)
HASHES = st.binary(max_size=40)


@pytest.mark.slow
@given(NUMBERS, st.text(), NUMBERS, HASHES, NUMBERS, NUMBERS)
def test_sum_of_a_key(log: int, key: str, number: int, fingerprint: bytes, position: int, mutations: int) -> None:
    row = (log, key, number, fingerprint, position, mutations)
    assert key_sum(*row) == row_sum(*row)


@pytest.mark.slow
@given(st.tuples(NUMBERS, st.text(), st.text(), st.text(), NUMBERS), HASHES, st.tuples(NUMBERS, st.text(), NUMBERS))
def test_sum_of_a_log(before: tuple[int, str, str, str, int], hash_: bytes, behind: tuple[int | str, ...]) -> None:
    assert log_sum(before, hash_, behind) == row_sum(*before, hash_, *behind)


@given(NUMBERS, st.text() | st.text(st.characters(codec="ascii")), HASHES, st.booleans(), st.sampled_from(RunStatus))
def test_sum_of_a_run(number: int, text: str, fingerprint: bytes, has_turn: bool, status: RunStatus) -> None:
    run = RunRecord(number, "demo", "a", text, "w", "t", fingerprint, "", 1, 2, status=status, has_turn=has_turn)
    assert run_sum(run) == row_sum(
        *portable([int(each) if isinstance(each, int) else each for each in run[:RUN_COLUMNS]])
    )


@given(st.tuples(NUMBERS, NUMBERS, NUMBERS, NUMBERS, NUMBERS), HASHES, st.binary(), st.binary())
def test_sum_of_an_event(numbers: tuple[int, int, int, int, int], hash_: bytes, body: bytes, names: bytes) -> None:
    head = "".join(f"{number} " for number in (*numbers, len(body))).encode()
    assert event_sum(*numbers, hash_, body, names) == zlib.crc32(hash_ + body + head + names)
