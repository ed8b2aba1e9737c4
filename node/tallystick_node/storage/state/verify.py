"""Verify a whole state database: its structure, the checksum of each row, and that no row is missing.

Reads verify only the rows that they return. They do not notice a row that a damaged index no longer finds; only this
does. It takes a second for about 50 MB, so it is not for a database in use.

The history of a compacted log must continue from its anchor. The event of each remembered idempotency key must exist,
because the next retry with a key whose event is missing would stop the node.
"""

from __future__ import annotations

import hashlib
from contextlib import closing
from typing import Final

from tallystick_node.core.hashing import hash_mutation
from tallystick_node.core.limits import FIRST_WRITER
from tallystick_node.storage.checksums import check_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.access import check_access
from tallystick_node.storage.state.ancestry import load_log_by_number
from tallystick_node.storage.state.anchors import KEPT_SELECT, anchor_of, kept_of
from tallystick_node.storage.state.branches import check_branches
from tallystick_node.storage.state.causality import check_observations
from tallystick_node.storage.state.checkpoints import CHECKPOINT_SELECT
from tallystick_node.storage.state.compaction import newest_removed_position
from tallystick_node.storage.state.contexts import (
    CONTEXT_SELECT,
    DELETION_SELECT,
    VERSION_SELECT,
    WRITERS_SELECT,
    check_content,
    context_of,
    deletion_of,
    version_of,
    writers_of,
)
from tallystick_node.storage.state.events import EVENT_SELECT, MUTATION_SELECT, REMAINS_SELECT, event_of
from tallystick_node.storage.state.leases import check_leases
from tallystick_node.storage.state.logs import LOG_SELECT, log_of
from tallystick_node.storage.state.meta import load_members, load_meta
from tallystick_node.storage.state.payloads import check_payloads
from tallystick_node.storage.state.retention import retention_of
from tallystick_node.storage.state.schemas import check_registry
from tallystick_node.storage.state.steps import check_steps
from tallystick_node.storage.state.teams import check_teams
from tallystick_node.storage.state.workflow_schema import check_workflows

_UNPAIRED_RETENTION_VERIFY: Final = {
    "an anchor": "SELECT 1 FROM anchors AS a LEFT JOIN kept_states AS k ON k.log = a.log AND k.seq = a.seq"
    " AND k.hash = a.hash AND k.digest = a.digest AND k.position = a.position"
    " LEFT JOIN logs AS l ON l.number = a.log WHERE k.seq IS NULL OR l.number IS NULL",
    "the compaction of an anchor": "SELECT 1 FROM anchors AS a LEFT JOIN events AS e ON e.position ="
    " a.compacted_position AND e.log = a.log AND e.kind IN (7, 11) WHERE e.kind IS NULL",
    "a stored state": "SELECT 1 FROM kept_states AS k LEFT JOIN anchors AS a ON a.log = k.log WHERE a.log IS NULL",
    "a pin": "SELECT 1 FROM pins AS p LEFT JOIN checkpoints AS c ON c.position = p.checkpoint AND c.log = p.log"
    " LEFT JOIN events AS e ON e.position = p.position AND e.kind = 12 WHERE c.log IS NULL OR e.kind IS NULL",
    "a pinned checkpoint's state": "SELECT 1 FROM pins AS p JOIN checkpoints AS c ON c.position = p.checkpoint"
    " JOIN anchors AS a ON a.log = c.log AND a.seq > c.seq LEFT JOIN kept_states AS k ON k.log = c.log"
    " AND k.seq = c.seq AND k.digest = c.state_digest WHERE k.seq IS NULL",
    "the event of a compaction or a pin": "SELECT 1 FROM events AS e LEFT JOIN retention_events AS r"
    " ON r.position = e.position AND r.log = e.log WHERE e.kind IN (11, 12, 18) AND r.position IS NULL",
    "a row of retention_events": "SELECT 1 FROM retention_events AS r LEFT JOIN events AS e ON e.position = r.position"
    " WHERE e.kind IS NULL",
    "an idempotency key": "SELECT 1 FROM keys AS k LEFT JOIN events AS e ON e.position = k.position"
    " LEFT JOIN remains AS r ON r.position = k.position WHERE k.log > 0 AND e.kind IS NULL AND r.kind IS NULL",
    "the agents of a team checkpoint": "SELECT 1 FROM cut_points AS p LEFT JOIN team_checkpoints AS t"
    " ON t.position = p.position WHERE t.name IS NULL",
    "a mutation before the start of its log": "SELECT 1 FROM anchors AS a JOIN events AS e ON e.kind = 1"
    " AND e.log = a.log AND e.seq <= a.seq",
}
"""Queries that find rows without their matching row in another table, or rows that should not exist."""


def check_retention(sql: SqliteConnection) -> None:
    """Raise DatabaseDamagedError if the stored data of retention is damaged or incomplete."""
    for what, query in _UNPAIRED_RETENTION_VERIFY.items():
        if sql.row(f"{query} LIMIT 1") is not None:
            raise DatabaseDamagedError(sql.path, f"{what} is missing, or has no matching row in another table")
    with closing(sql.each("SELECT * FROM retention")) as rows:
        for row in rows:
            retention_of(sql, row)
    with closing(sql.each(KEPT_SELECT)) as rows:
        for row in rows:
            kept_of(sql, row)
    with closing(sql.each(REMAINS_SELECT)) as rows:
        for row in rows:
            event_of(sql, row)
    for table in ("pins", "retention_events", "cut_points"):
        with closing(sql.each(f"SELECT * FROM {table}")) as rows:  # noqa: S608
            for *columns, stored in rows:
                check_sum(sql.path, f"a row of {table}", stored, *columns)
    _check_anchors(sql)


def _check_anchors(sql: SqliteConnection) -> None:
    with closing(sql.each("SELECT * FROM anchors")) as rows:
        for row in rows:
            number, anchor = anchor_of(sql, row)
            log = load_log_by_number(sql, number)
            if anchor.mutations and newest_removed_position(sql, log.target.namespace) < anchor.point.position:
                raise DatabaseDamagedError(sql.path, f"log {number}: the record of its removed mutations is missing")
            following = sql.row(f"{MUTATION_SELECT} AND log = ? AND seq = ?", (number, anchor.point.seq + 1))
            if following is None:
                if log.seq != anchor.point.seq:
                    raise DatabaseDamagedError(
                        sql.path, f"log {number} does not have the first mutation after its anchor"
                    )
                continue
            _, _, _, seq, time_unix_ms, actor, hash_, raw, _ = following
            if hash_mutation(anchor.point.hash, seq, time_unix_ms, actor.encode(), raw) != hash_:
                raise DatabaseDamagedError(sql.path, f"log {number}: the hash chain breaks after its anchor")


_UNPAIRED: Final = {
    "a context": "SELECT 1 FROM contexts AS c LEFT JOIN bases AS b ON b.guid = c.guid AND b.epoch = c.epoch"
    " LEFT JOIN events AS e ON e.position = c.position AND e.kind = 4 WHERE b.guid IS NULL OR e.kind IS NULL",
    "a base": "SELECT 1 FROM bases AS b LEFT JOIN contexts AS c ON c.guid = b.guid WHERE c.guid IS NULL",
    "a version": "SELECT 1 FROM versions AS v LEFT JOIN contexts AS c ON c.guid = v.guid"
    " LEFT JOIN events AS e ON e.position = v.position AND e.kind = 4 WHERE c.guid IS NULL OR e.kind IS NULL",
    "the deletion of a context": "SELECT 1 FROM context_deletions AS d"
    " LEFT JOIN events AS e ON e.position = d.position AND e.kind = 4 WHERE e.kind IS NULL",
}
"""Queries that find rows of contexts without their matching row in another table."""


def verify(sql: SqliteConnection) -> None:
    """Raise DatabaseDamagedError if anything in the database is damaged or missing."""
    found = sql.row("PRAGMA integrity_check(1)")
    if found != ("ok",):
        what = str(found[0]) if found is not None else "SQLite cannot check it"
        raise DatabaseDamagedError(sql.path, what, is_certain=False)
    load_members(sql)
    _check_events(sql)
    _check_logs(sql)
    _check_others(sql)
    _check_contexts(sql)
    check_leases(sql)
    check_steps(sql)
    check_branches(sql)
    check_teams(sql)
    check_payloads(sql)
    check_observations(sql)
    check_retention(sql)
    check_registry(sql)
    check_access(sql)
    check_workflows(sql)


def _check_events(sql: SqliteConnection) -> None:
    newest = 0
    with closing(sql.each(f"{EVENT_SELECT} ORDER BY e.position")) as rows:
        for row in rows:
            newest = event_of(sql, row).position
    if newest != load_meta(sql).position:
        raise DatabaseDamagedError(
            sql.path, f"its last event is at position {newest}, but its record has another position"
        )


def _check_logs(sql: SqliteConnection) -> None:
    main_logs = 0
    with closing(sql.each(LOG_SELECT)) as rows:
        for row in rows:
            log = log_of(sql, row).record
            main_logs += log.target.branch == "main"
            head = sql.row("SELECT hash FROM events WHERE kind = 1 AND log = ? AND seq = ?", (log.number, log.seq))
            head = head or sql.row("SELECT hash FROM anchors WHERE log = ? AND seq = ?", (log.number, log.seq))
            if log.seq > log.fork_seq and head != (log.hash,):
                raise DatabaseDamagedError(sql.path, f"log {log.number}: its record does not match its last mutation")
    if main_logs != load_meta(sql).agents:
        raise DatabaseDamagedError(sql.path, f"it contains {main_logs} agents, but its record has another number")


def _check_others(sql: SqliteConnection) -> None:
    unpaired = sql.row(f"{CHECKPOINT_SELECT} WHERE e.kind IS NOT 2 LIMIT 1")
    if unpaired is not None:
        raise DatabaseDamagedError(sql.path, f"the checkpoint at position {unpaired[0]} has no event")
    for table in ("keys", "deletions"):
        with closing(sql.each(f"SELECT * FROM {table}")) as rows:  # noqa: S608
            for *columns, stored in rows:
                check_sum(sql.path, f"a row of {table}", stored, *columns)
    with closing(sql.each("SELECT log, seq, hash, digest, sum, state FROM snapshots")) as rows:
        for *columns, stored, state in rows:
            check_sum(sql.path, "a snapshot", stored, *columns)
            if type(state) is not bytes or hashlib.sha256(state).digest() != columns[-1]:
                raise DatabaseDamagedError(
                    sql.path, f"log {columns[0]}: the snapshot at seq {columns[1]} does not match its hash"
                )


def _check_contexts(sql: SqliteConnection) -> None:
    with closing(sql.each(CONTEXT_SELECT)) as rows:
        for row in rows:
            context_of(sql, row)
    with closing(sql.each("SELECT * FROM bases")) as rows:
        for *columns, stored in rows:
            check_sum(sql.path, "the base of a context", stored, *columns)
    with closing(sql.each(DELETION_SELECT)) as rows:
        for row in rows:
            deletion_of(sql, row)
    with closing(sql.each(VERSION_SELECT.replace(" FROM", ", content FROM"))) as rows:
        for *columns, content in rows:
            check_content(sql, version_of(sql, tuple(columns)), content)
    _check_pairs(sql)
    _check_writers(sql)


def _check_pairs(sql: SqliteConnection) -> None:
    """Check that each context has its base, each base and version its context, and each of these its event."""
    for what, query in _UNPAIRED.items():
        if sql.row(f"{query} LIMIT 1") is not None:
            raise DatabaseDamagedError(sql.path, f"{what} has no matching row in another table")


def _check_writers(sql: SqliteConnection) -> None:
    expected = FIRST_WRITER
    with closing(sql.each(f"{WRITERS_SELECT} ORDER BY first")) as rows:
        for row in rows:
            first, count, *_ = writers_of(sql, row)
            if first != expected:
                raise DatabaseDamagedError(sql.path, f"writer ids from {expected} on are missing")
            expected += count
    ended = sql.row("SELECT position, seq FROM events WHERE kind = 5 ORDER BY position DESC LIMIT 1")
    last = sql.row("SELECT position, first FROM writers ORDER BY first DESC LIMIT 1")
    if ended != last:
        raise DatabaseDamagedError(sql.path, "the last allocated writer ids are missing")
