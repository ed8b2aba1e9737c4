"""Each public call that writes takes an idempotency key, or the guide says what to do after `Undecided`."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

from tallystick import sync

GUIDE = Path(__file__).parents[3] / "docs/guides/agents.md"

# These send no write that can end as `Undecided`. Calls that take `consistency` are reads, and need no entry.
LOCAL_CLASSES = "CounterView Iterator ListView MapView Presence RegisterView Secrets SetView TextAnchor TextView"
NO_WRITES = {
    "Access": "get whoami",
    "Agent": "check_versions continue_as drift executor get_run limit on_branch outbox patched results stream upcast "
    "use_run",
    "AppendStream": "close flush",  # they report the errors of appends, which have keys
    "BoardView": "add check claims get items keys remove set tasks values",
    "Claim": "end",
    "Client": "agent check_runs close context join_session observe questions runs schedules status statuses "
    "permits stored_context team verify_contexts watch watch_changed worker workers",
    "Context": "blame board changes counter flush forget_refused history list map observe on_refused overlaps redo "
    "register resolve set show since text to_json transaction undo unix_ms",
    "History": "diff drift",
    "Lease": "lose wait_lost",
    "Members": "list",
    "Outbox": "discard go_offline wait_online",
    "Payloads": "get open save",
    "PendingAppend": "done result",
    "RunHandle": "calls export info output result status",
    "Schemas": "payload",
    "Steps": "failed first_completed forget load loaded whole",
    "StoredContext": "blame discard_late_edits history late_edits overlaps presence roots show to_json trim",
    "TeamTransaction": "agent delete_prefix",
    "Worker": "stop wait",  # the runs that it cannot hand back are recovered
}


def calls_without_a_key() -> set[str]:
    found = set()
    for class_name, cls in inspect.getmembers(sync):
        owner = class_name.removeprefix("Sync")
        if owner == class_name or not inspect.isclass(cls) or owner in LOCAL_CLASSES.split():
            continue
        for name, method in inspect.getmembers(cls, inspect.isfunction):
            if name.startswith("_") or name in NO_WRITES.get(owner, "").split():
                continue
            if not {"idempotency_key", "consistency"} & inspect.signature(method).parameters.keys():
                found.add(f"{owner}.{name}")
    return found


def test_the_guide_lists_exactly_the_writes_without_a_key() -> None:
    section = GUIDE.read_text().partition("### Calls without a key")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (`.+?) \| \w.+ \|$", section, re.MULTILINE)
    listed = {name for row in rows for name in re.findall(r"`(.+?)`", row)}
    assert calls_without_a_key() == listed, "Give a new write a key, or a row in the guide; list a read in NO_WRITES."
