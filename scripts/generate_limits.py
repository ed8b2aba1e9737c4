"""Makes the two pages of limits from the constants in the code and the docstrings that follow them.

`PUBLIC` names the limits that a caller or an operator can reach. Every other constant of the modules in `INTERNAL` goes
to the page of internal limits.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import itertools
import pkgutil
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Final

from scripts.markdown_text import NOTE, byte_size, one_line, table
from tallystick import workflows

_LIMITS_HEAD: Final = """# Limits

This page lists the limits that your program can reach. The sizes of caches and batches, and the timeouts inside a node,
are on the page of [internal limits](internal-limits.md).

A request that exceeds a limit is refused as a whole, and your data is never shortened to fit. If a field is too large,
the error names the field and the limit, as in "cause has 2000 bytes, the limit is 1024".

The names in the tables are those of constants in the source code, and you can't configure them. A limit that is marked
*Fixed* is part of the log format, and changes only with that format. The others may be raised in later releases.
"""

_INTERNAL_HEAD: Final = """# Internal limits

Every cache, queue, batch and wait inside Tallystick has a bound. This page lists these constants for people who work on
the code, or who want to know where a node's memory and time go. You don't need them to write an agent: the limits that
your program can reach are on [a page of their own](limits.md).
"""

_CORE: Final = "tallystick_node.core.limits"
_STORAGE: Final = "tallystick_node.storage.limits"
_CONTEXTS: Final = "tallystick_node.contexts.limits"
_CALLS: Final = "tallystick._common.call_limits"
_ACCESS: Final = "tallystick_node.access.limits"
_AUDIT: Final = "tallystick_node.access.audit.limits"
_ENCRYPTION: Final = "tallystick_node.storage.encryption.limits"
_BACKUPS: Final = "tallystick_node.backups.limits"
_FOLDER: Final = "tallystick._connection.folder.limits"
_HTTP: Final = "tallystick.http.limits"
_CONSOLE: Final = "tallystick_node.console.limits"

PUBLIC: Final[dict[str, dict[str, str]]] = {
    "Agents": {
        _CORE: """NAME_CHARS STATE_BYTES MUTATION_BYTES MUTATION_OPERATIONS APPEND_MUTATIONS COMMAND_BYTES JSON_DEPTH
            INT_MIN INT_MAX POINTER_BYTES POINTER_TOKENS KEY_BYTES KEYS_REMEMBERED KEYS_KEPT_MS CAUSE_BYTES
            TRACE_BYTES ACTOR_BYTES
            METADATA_BYTES STEP_MAX DELETED_CHECKPOINTS RETENTION_MAX""",
    },
    "Reads and watches": {
        _CALLS: "READ_PATHS READ_PATH_BYTES READ_PARTS_BYTES WHERE_CONDITIONS WHERE_BYTES",
        _CORE: "PAGE_ITEMS PAGE_BYTES OBSERVED_LOGS OBSERVED_CONTEXTS APPEND_OBSERVED_LOGS",
        _STORAGE: "GAP_BRANCHES GAP_ACTIVE_BRANCHES GAP_DELETIONS TIMELINE_STEPS TIMELINE_EVENTS",
    },
    "Steps, questions and leases": {
        "tallystick.runs.serialization.large_results": "RESULT_BYTES",
        "tallystick.runs.details": "REQUEST_BYTES ADDED_BYTES CUT_CHARS CHAIN_S CHAIN_REQUESTS BASES_BYTES",
        "tallystick.runs.questions": "QUESTION_BYTES ID_CHARS",
        _CORE: """STEP_RESULT_BYTES STEP_ERROR_BYTES STEP_DIGEST_BYTES STEP_ATTEMPTS LEASE_TTL_MIN_MS LEASE_TTL_MAX_MS
            LEASES_HELD HOLDER_BYTES""",
    },
    "Workflows": {
        _CORE: """QUEUED_RUNS INBOX_MESSAGES SCHEDULES WORKFLOWS RUN_VALUE_BYTES RUN_LABEL_BYTES CRON_BYTES USAGE_NAMES
            USAGE_ANCESTORS USAGE_FIRST_ANCESTORS USAGE_OPEN_ANCESTORS RUN_RESERVED_MS SUSPECT_WAIT_MS
            SUSPECT_ALONE_MS OVERTAKES""",
        "tallystick._model.tags": "RUN_TAGS TAG_BYTES HIGHEST_PRIORITY",
    },
    "Limits across workers": {
        "tallystick._model.limit": """LIMIT_NAME_BYTES LIMIT_CONCURRENCY LIMIT_PERIOD_S RATE_GRANT_MS
            PERMIT_THREAD_S PARKED_RUNS""",
        _CORE: "PERMITS PERMITS_OF_RUN RATE_KEYS PERMIT_OFFER_MS",
    },
    "Workflows in the client": {
        "tallystick.workflows.control": "RUN_CALLS",
        "tallystick.workflows.output": "EVENT_BYTES EVENT_DEPTH EVENT_PAYLOADS RUN_OUTPUT_BYTES EVENT_OVERHEAD_BYTES",
        "tallystick.workflows.delays": "STORED_PAUSE_S NEWER_CODE_S",
        "tallystick.workflows.cancellation": "THREAD_STEPS_S SLOW_REPLAY_S",
        "tallystick.workflows.ending": "LAST_ATTEMPTS_S",
        "tallystick.workflows.worker": "VERSION_CHARS",
        "tallystick.workflows.store": "LONGEST_S",
        "tallystick.workflows.execution": "WAITING_S",
        "tallystick.workflows.decorator": "MAX_RECOVERIES",
    },
    "Branches, copies and teams": {
        _CORE: """AGENT_BRANCHES BRANCH_DEPTH COPIED_RECORDS COPIED_BYTES TRANSACTION_PARTS TEAM_AGENTS
            TEAM_STATES_BYTES TEAM_CONTEXTS DELETED_AGENTS DELETED_MUTATIONS DELETED_PREFIXES RECEIPTS_REMEMBERED
            RECEIPTS_PRUNE_STEP""",
    },
    "Payloads": {_CORE: "PAYLOAD_BYTES PAYLOADS_BYTES MUTATION_PAYLOADS"},
    "Schemas": {
        _CORE: """SCHEMA_VERSIONS SCHEMA_DOCUMENT_BYTES SCHEMA_REFERRED_BYTES SCHEMA_APPLIED SCHEMA_IN_PLACE_DEPTH
            SCHEMA_PATTERN_CHARS""",
    },
    "Shared contexts": {
        _CONTEXTS: """UPDATE_BYTES DOCUMENT_BYTES DOCUMENT_ROOTS DOCUMENT_WRITERS UPDATE_DEPTH SEED_BYTES SCHEMA_BYTES
            BASE_BYTES RENUMBERED_BYTES CARRIED_UPDATES LATE_EDITS_KEPT VERSION_BYTES HISTORY_UPDATES HISTORY_BYTES
            PRESENCE_BYTES PRESENCE_STATES PRESENCE_TTL_S CONNECTION_DOCUMENTS""",
        "tallystick.contexts.limits": "OUTBOX_BYTES OUTBOX_UPDATES CHANGES_QUEUED UNDO_STEPS",
    },
    "The Python client": {
        _CALLS: "MAX_REQUEST_BYTES",
        "tallystick._connection.endpoint": "MAX_RESPONSE_BYTES MAX_ENDPOINTS",
        "tallystick.agents.append_stream": "MAX_WINDOW MAX_WINDOW_BYTES",
        "tallystick._connection.retry": "FIRST_ATTEMPT_S ATTEMPT_S INITIAL_S MAX_S",
    },
    "Stores in folders": {_FOLDER: "START_S END_S SILENT_S LOG_BYTES"},
    "The HTTP API": {_HTTP: "BODY_BYTES PAGE_ITEMS PAGE_BYTES WAIT_S OPEN_STREAMS KEEPALIVE_S FORWARDED_TOKENS"},
    "Access control": {
        _ACCESS: "DOCUMENT_BYTES IDENTITY_CHARS JWT_LEEWAY_S KEYS_BYTES KEYS RSA_BITS",
        _CALLS: "TOKEN_CHARS",
    },
    "Audit log": {_AUDIT: "FILE_BYTES NAMES_PER_LINE TEXT_CHARS WRITE_EVERY_S SYNC_EVERY_S"},
    "Encryption and backups": {
        _ENCRYPTION: "DATA_KEY_AGE_DAYS DATA_KEYS KEY_FILE_BYTES RECOVERY_KEY_MIN_BITS",
        _BACKUPS: "BACKUPS_AT_ONCE BACKUP_STALL_S",
    },
    "Console": {
        _CONSOLE: """TABS PAUSES PAUSE_WAIT_S EDITOR_BYTES AGENT_RUNS RUN_STEPS OUTPUT_CHARS CONVERSATION_MESSAGES
            AGENT_ITEMS TEXT_CHARS VALUE_ROWS DIFFERENCE_ROWS LIVE_DOCUMENT_BYTES""",
    },
}
"""The sections of the page of limits, each with the names of its constants by module."""

_WORKFLOWS: Final = tuple(found.name for found in pkgutil.iter_modules(workflows.__path__, "tallystick.workflows."))
"""These modules keep each limit beside the code that applies it, so only their public numbers count."""

INTERNAL: Final = {
    "The replicated log": (_CORE,),
    "Workflows in the client": _WORKFLOWS,
    "Shared contexts": (_CONTEXTS,),
    "Storage of a node": (_STORAGE,),
    "Consensus and cluster time": ("tallystick_node.consensus.limits",),
    "Between nodes": ("tallystick_node.peers.limits", "tallystick_node.contexts.replication.limits"),
    "Calls": (_CALLS, "tallystick_node.api.limits"),
    "Access control": (_ACCESS,),
    "Audit log": (_AUDIT,),
    "Encryption": (_ENCRYPTION,),
    "Backups": (_BACKUPS,),
    "Stores in folders": (_FOLDER,),
    "The HTTP API": (_HTTP,),
    "Console": (_CONSOLE,),
}
"""The sections of the page of internal limits, each with its modules."""

_Limit = tuple[str, str]
"""The name of a module, and that of one of its constants."""


def render() -> dict[str, str]:
    """Return the two pages by their paths below docs/."""
    public = {
        title: [(module, name) for module, names in modules.items() for name in names.split()]
        for title, modules in PUBLIC.items()
    }
    listed = {limit for limits in public.values() for limit in limits}
    internal = {
        title: [limit for module in modules for limit in _limits_of(module) if limit not in listed]
        for title, modules in INTERNAL.items()
    }
    return {
        "reference/limits.md": _page(_LIMITS_HEAD, public),
        "reference/internal-limits.md": _page(_INTERNAL_HEAD, internal),
    }


def _page(head: str, sections: dict[str, list[_Limit]]) -> str:
    parts = [NOTE.format(source="the constants that scripts/generate_limits.py names"), head]
    for title, limits in sections.items():
        parts += [f"## {title}\n", *table(("limit", "value", "applies to"), _rows(limits)), ""]
    return "\n".join(parts)


def _limits_of(module: str) -> Iterator[_Limit]:
    values = vars(importlib.import_module(module))
    for name in _constants(module):
        if module not in _WORKFLOWS or (type(values.get(name)) in (int, float) and name[0] != "_"):
            yield module, name


@cache
def _constants(module: str) -> dict[str, str]:
    """Return the constants that a module defines, each with the docstring that follows it, if it has one."""
    found = {}
    body = ast.parse(inspect.getsource(importlib.import_module(module))).body
    for statement, following in itertools.zip_longest(body, body[1:]):
        if isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name):
            text = following.value if isinstance(following, ast.Expr) else None
            found[statement.target.id] = str(text.value) if isinstance(text, ast.Constant) else ""
    return found


def _rows(limits: Iterable[_Limit]) -> Iterator[tuple[str, ...]]:
    for module, name in limits:
        text = _constants(module).get(name)
        if not text:
            raise SystemExit(f"{module}.{name} does not exist, or has no docstring that says what it bounds")
        yield f"`{name}`", _value(name, getattr(importlib.import_module(module), name)), one_line(text)


def _value(name: str, value: object) -> str:
    """Return a value with the unit that its name ends in."""
    if not isinstance(value, int | float):
        return f"`{value}`"
    number = f"{int(value):,}" if value == int(value) else f"{value:g}"
    if name.endswith("_BYTES"):
        return byte_size(int(value)) or f"{number} bytes"
    return number + {"S": " s", "MS": " ms"}.get(name.rpartition("_")[2], "")
