"""Recognizes delayed writes of erased agents. They change nothing, but their entries bring data into the journal.

A wrong yes costs only the older segments of the journal, so both functions say yes when they can't know.
"""

from __future__ import annotations

from tallystick_node.consensus.entries import decode_entry
from tallystick_node.core.access import Checked
from tallystick_node.core.limits import ERASED_KEYS_MS
from tallystick_node.core.state_machine import Command
from tallystick_node.encoding.commands import decode_commands
from tallystick_node.storage.errors import DiskFailedError
from tallystick_node.storage.journal.journal import Journal
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.past_states import changed_logs
from tallystick_node.storage.state.queries import StateQueries


def is_late_write(reads: StateQueries, command: Command) -> bool:
    """Return whether a command that changed nothing names a recently erased agent, or a run that is gone."""
    write = command.command if isinstance(command, Checked) else command
    named = {getattr(write, "target", None), getattr(write, "source", None), *changed_logs(write)}
    token, since_unix_ms = getattr(write, "for_run", ""), write.time_unix_ms - ERASED_KEYS_MS
    try:
        if token and reads.workflows.run_with_token(token) is None:
            return True
        return any(reads.erasures.is_erased_since(target, since_unix_ms) for target in named if target)
    except DiskFailedError:  # The entry has been applied, so this must not look like a failure to apply it.
        return True


def may_have_late_writes(database: Database, journal: Journal) -> bool:
    """Return whether the applied entries of the journal reach back to a time at which late writes were expected."""
    erasures = database.reads.erasures
    try:
        oldest = _oldest_command(journal, database.applied_index) if erasures.count else None
        return oldest is not None and erasures.is_any_erased_since(oldest.time_unix_ms - ERASED_KEYS_MS)
    except DiskFailedError, OSError:
        return True


def _oldest_command(journal: Journal, last_index: int) -> Command | None:
    for index in range(journal.first_index, last_index + 1):
        for _, data in decode_entry(journal.entry(index).data).proposals:
            if data and (commands := decode_commands(data)):
                return commands[0]
    return None
