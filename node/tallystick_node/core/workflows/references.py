"""The payloads that the rows of workflows refer to, which are kept for as long as those rows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from tallystick_node.core import checks, payloads
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.core.workflows.records import (
    RunRecord,
    Text,
)

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables

_REFERENCES_SEQ: Final = 2**62
"""A row refers to payloads at this seq of its agent's log, plus its number. No compaction reaches that far."""
OF_OUTPUT: Final = 2**61
"""The output of a run refers to payloads this much further, since it is removed before the run."""


def check_payloads(tables: Tables, target: Target, text: bytes) -> None:
    """Raise `NotFound` if a JSON text refers to a payload that is not stored."""
    payloads.check(tables, target.namespace, payloads.find_payload_ids(text), {})


def refer_to_payloads(tables: Tables, target: Target, number: int, now: int, *texts: bytes) -> None:
    """Keep exactly the payloads that the texts of a row refer to."""
    log, ids = checks.find_log(tables, target), payloads.find_payload_ids(*texts)
    _add_references(tables, log, number, now, ids)
    if payloads.remove_references_at(tables, log, _REFERENCES_SEQ + number, ids, now):
        tables.workflows.add_release(target, now)


def keep_payloads_of_output(tables: Tables, run: RunRecord, now: int, *texts: bytes) -> None:
    """Keep the payloads that new output refers to, until the run's output is removed."""
    if ids := payloads.find_payload_ids(*texts):
        _add_references(tables, checks.find_log(tables, run.target), OF_OUTPUT + run.number, now, ids)


def save_text(tables: Tables, run: RunRecord, which: Text, text: bytes, now: int) -> None:
    rows = tables.workflows
    rows.save_text(run.number, which, text)
    texts = (text,) if which is Text.ARGUMENTS else (rows.text(run.number, Text.ARGUMENTS), text)
    if run.retries:  # Only the result of a retry replaces a text.
        refer_to_payloads(tables, run.target, run.number, now, *texts)
    elif ids := payloads.find_payload_ids(*texts):
        _add_references(tables, checks.find_log(tables, run.target), run.number, now, ids)


def _add_references(tables: Tables, log: LogRecord, number: int, now: int, ids: Sequence[bytes]) -> None:
    payloads.add_references(tables, log.target.namespace, log.number, _REFERENCES_SEQ + number, ids)
    if ids and now > log.time_unix_ms:  # An erasure takes what was uploaded after the last write for someone else's.
        tables.save_record(log._replace(time_unix_ms=now))
