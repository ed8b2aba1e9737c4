"""The events that a node logs, found in its code: for `docs/reference/events.md`.

Each call of a logger names its event in `extra={"event": ...}`, in place or in a dictionary of the same function.

Rules of this file:
- `MEANINGS` describes an event; without an entry there, its log message does.
- The script fails for a call without an event, and for a meaning without an event.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

NODE: Final = Path(__file__).resolve().parent.parent / "node" / "tallystick_node"
SHARED: Final = NODE.parent.parent / "client" / "tallystick" / "_common" / "long_lived.py"
LEVELS: Final = ("debug", "info", "warning", "error", "critical")
_LEVEL_OF: Final = {**{level: level for level in LEVELS}, "exception": "error"}

MEANINGS: Final = {
    "access_enforced": "This node has stored the first access rules of a new cluster with TLS: only `admins` have "
    "rights",
    "access_refused": "A call was refused. Equal refusals are logged once a minute, and at most 100 different ones",
    "access_would_refuse": "In a dry run: a call was served that the rules would refuse; `why` has the command that "
    "grants the right. Limited as `access_refused`",
    "access_unreadable": "This version cannot read the access rules at `position` (`why`): it serves only "
    "`access_admins`",
    "archive_bug": "A bug: an archive raised an unexpected error; the line has the traceback. Please report it",
    "archive_failed": "The archive `archive` is not writable (`why`). Retention keeps the history that should go there",
    "archive_works": "The archive `archive` is writable again",
    "audit_bug": "A bug: the audit log has stopped, and calls are refused until a restart. Please report it",
    "audit_failed": "The audit log in `folder` cannot be written (`why`): calls get `AUDIT_FAILED`; retried",
    "audit_files_changed": "The audit log in `folder` is not as this node left it (`why`); it continues in a new file",
    "audit_head": "`head` is the hash of line `n` of the audit log: at the start, hourly, and at the stop, at every "
    "`log_level`. Keep it elsewhere, for `tallystick verify audit --head`",
    "audit_lines_lost": "`count` lines are not in the audit log: its queue was full, or it failed until the stop",
    "audit_not_deleted": "An old file of the audit log cannot be deleted (`why`): the log exceeds `audit_kept_bytes`",
    "audit_works": "The audit log is written again after `audit_failed`",
    "call_failed": "A bug: the caller got `INTERNAL`; the line has the traceback. Please report it",
    "calls_refused": "`limit` (`max_concurrent_calls`) is reached; each open watch counts as a call. Logged once a "
    "minute; `refused` counts the calls since the start",
    "certificate_alarm": "A certificate of this node has expired, expires soon or lacks its name: `alarm`",
    "checkpoint_failed": "The operating system refused to sync the state (`why`); retried every 2 s",
    "clock_alarm_ended": "The clock alarm `alarm` has ended",
    "clock_jump": "The clocks of a majority jumped, or that of the only node: for an hour, nothing is removed by age",
    "clock_skew": "The clock of this node is `offset_ms` ahead of the clocks of a majority",
    "clocks_disagree": "No majority of the nodes' clocks agrees: retention removes nothing by age",
    "context_edits_kept_aside": "This node could not convert `edits` late edits of the context `guid`; "
    "`tallystick context late-edits` shows them",
    "contexts_put_aside": "The database of contexts was damaged (`why`); a new one is filled from the other nodes",
    "data_folder_kept": "This node was replaced and started again; `path` has the old content of its data folder",
    "data_lost": "This node returned without data that it had acknowledged; `command` replaces it",
    "disk_full": "No disk space for the journal, the state or its sync: `what`. Logged once, until there is space",
    "disk_has_room": "The disk has space again after `disk_full`",
    "document_set_aside": "Reading context `guid` crashes the document worker: refused until a peer sends another copy",
    "encryption_waits": "The node has `encryption_key`, but its folder is not encrypted yet: `why` says what to do",
    "folder_lost": "The node of a store in a folder ends at once, since its folder is gone or taken: `why`",
    "grpc_message": "A line written by gRPC's C library, and its `count` in a minute (nodes with TLS)",
    "handed_over": "The stopping leader transferred leadership to `leader_id`",
    "leader_changed": "This node has a new leader, `leader_id`, or none",
    "leases_not_expired": "`count` leases could not be expired (`why`); retried",
    "log_compacted": "Retention removed `mutations` of a log, which now starts at `first_seq`; `archived_to` has them",
    "member_logs_dropped": "`member-logs.json` cannot be read (`why`); the node starts a new one",
    "member_logs_not_written": "`member-logs.json` cannot be written (`why`); retried",
    "member_lost_data": "`peer_id` returned without data that it had acknowledged (`why`); `command` replaces it",
    "node_failed": "The node stops (`why`): for example `Removed`, after it was removed from the cluster",
    "node_replaced": "This node was replaced, and starts again with an empty data folder",
    "node_started": "The node accepts requests",
    "node_stopped": "The node stopped normally",
    "peer_connected": "Connected to `peer_id`",
    "peer_refused": "A caller on the port for nodes was refused (`why`). `address` and the names in its "
    "`certificate` identify it; `peer_id` is the node id that it sent. Logged once for each caller",
    "peer_unreachable": "No connection to `peer_id` (`why`); logged once, not at each attempt",
    "question_set_aside": "A `request` for the context `guid` crashed the document worker and is refused for a minute",
    "retention_stopped": "A retention run ended early (`why`): for example, the leader changed",
    "run_lost_worker": "The run `run` of `agent` has lost `worker` (`why`). Another worker continues it, unless it has "
    "lost more than its `max_recoveries`",
    "runs_not_removed": "Ended runs could not be removed (`why`); retried after 30 s",
    "schedule_skipped": "The `schedule` of `agent` has started no run at one of its times, because its last run hasn't "
    "ended or the agent's queue is full",
    "schedule_unreadable": "This node cannot compute the next time of a schedule (`why`), for example because it lacks "
    "the time zone. The schedule fires again in an hour",
    "snapshot_dropped": "A downloaded copy of the state is damaged or outdated (`why`); it was discarded",
    "snapshot_failed": "Could not download a copy of the state from `peer_id` (`why`); retried, also with other nodes",
    "snapshot_fetching": "This node is too far behind for the journals, and downloads a copy of the state",
    "snapshot_installed": "This node installed a copy of the state at log index `index`",
    "snapshot_refused": "A peer could not be sent a copy of the state (`why`)",
    "snapshot_sending": "`peer_id` is too far behind for the journals, and is sent a copy of the state",
    "snapshot_sent": "The copy of the state was sent",
    "state_put_aside": "The state was damaged and renamed to `path`; a copy is downloaded from a peer",
    "task_restarted": "The background task in the message was cancelled unexpectedly, and restarts. Please report it",
    "test_machine": "`TALLYSTICK_TEST_MACHINE` is set, so the test kit can change the clock and the disk of this node. "
    "Remove the variable outside of tests",
    "test_machine_changed": "The test kit set the offset of the wall clock, or the limit of the journal's size",
    "tls_handshake_failed": "TLS handshakes with a client or a peer failed (`why`); `count` in a minute",
    "unknown_variables": "Environment variables that begin with `TALLYSTICK_` but are not settings; they are ignored",
    "update_set_aside": "An update crashed the document worker and is refused from now on; it is stored at `path`",
    "waiting_for_key_service": "The service of the master key `key` does not answer (`why`); it is tried for 60 s",
    "waiting_to_join": "The node was started with `join`; add it with `tallystick member add`",
    "worker_died": "The document worker exited (`how`) and is restarted; `stderr_tail` is the end of its stderr",
    "worker_not_started": "The operating system refuses to start the document worker (`why`); retried",
    "worker_silent": "The document worker did not answer for 30 s and is killed; it `was_busy`, or waited for a disk",
    "worker_started": "The document worker, a separate process for contexts, has started; `starts` counts",
    "writes_lost": "The other members lost writes that this node has from log index `from_index` on. "
    "It keeps them, and takes no part in the cluster",
}
"""Descriptions with more detail than the log message: fields, and what to do."""

BUILT: Final = {"code.lower()": ["clock_jump", "clock_skew", "clocks_disagree"]}
"""Events whose names are put together: by the expression in the code."""


@dataclass
class Event:
    """One event: the levels and messages that it is logged with."""

    levels: set[str] = field(default_factory=set)
    messages: list[str] = field(default_factory=list)


def rows() -> Iterator[tuple[str, str, str]]:
    """Name, levels and meaning of each event."""
    events = find_events()
    unknown = MEANINGS.keys() - events.keys()
    if unknown:
        raise SystemExit(f"scripts/log_events.py describes events that no node logs: {', '.join(sorted(unknown))}")
    for name, event in sorted(events.items()):
        meaning = MEANINGS.get(name) or "; ".join(message[:1].upper() + message[1:] for message in event.messages)
        if not meaning:
            raise SystemExit(f"add a meaning of the event {name} to scripts/log_events.py: it has no message")
        yield f"`{name}`", ", ".join(level for level in LEVELS if level in event.levels), meaning


def find_events() -> dict[str, Event]:
    """All events of the node, but for those of the simulation."""
    found: dict[str, Event] = {}
    for path in [*sorted(NODE.rglob("*.py")), SHARED]:
        if path.is_relative_to(NODE / "sim"):
            continue
        for function in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                for names, levels, message in _calls(function, path):
                    for name in names:
                        event = found.setdefault(name, Event())
                        event.levels |= levels
                        if message and message not in event.messages:
                            event.messages.append(message)
    return found


def _calls(function: ast.FunctionDef | ast.AsyncFunctionDef, path: Path) -> Iterator[tuple[list[str], set[str], str]]:
    """Names of the event, levels and message of each call of a logger."""
    assigned = {
        target.id: node.value
        for node in ast.walk(function)
        if isinstance(node, ast.Assign)
        for target in node.targets
        if isinstance(target, ast.Name)
    }
    for call in ast.walk(function):
        if not isinstance(call, ast.Call):
            continue
        levels = _levels(call.func, assigned)
        if not levels:
            continue
        extra = next((each.value for each in call.keywords if each.arg == "extra"), None)
        names = _event_names(assigned.get(extra.id) if isinstance(extra, ast.Name) else extra)
        if not names:
            raise SystemExit(f'{path}:{call.lineno}: a logged line needs extra={{"event": NAME}}')
        text = call.args[0] if call.args else None
        yield names, levels, text.value if isinstance(text, ast.Constant) and isinstance(text.value, str) else ""


def _levels(function: ast.expr | None, assigned: dict[str, ast.expr]) -> set[str]:
    """The levels of `log.info`, or of `write` after `write = log.info if ... else log.error`."""
    if isinstance(function, ast.Attribute) and isinstance(function.value, ast.Name):
        is_logger = function.value.id in {"log", "_log"} and function.attr in _LEVEL_OF
        return {_LEVEL_OF[function.attr]} if is_logger else set()
    if isinstance(function, ast.Name) and isinstance(choice := assigned.get(function.id), ast.IfExp):
        return _levels(choice.body, {}) | _levels(choice.orelse, {})
    return set()


def _event_names(extra: ast.expr | None) -> list[str]:
    """The event in the dictionary; of one that is put together, each that `MEANINGS` has."""
    if not isinstance(extra, ast.Dict):
        return []
    for key, value in zip(extra.keys, extra.values, strict=True):
        if not isinstance(key, ast.Constant) or key.value != "event":
            continue
        if isinstance(value, ast.Constant):
            return [str(value.value)]
        if isinstance(value, ast.JoinedStr):
            parts = [re.escape(str(part.value)) if isinstance(part, ast.Constant) else ".+" for part in value.values]
            return [name for name in MEANINGS if re.fullmatch("".join(parts), name)]
        return BUILT.get(ast.unparse(value), [])
    return []
