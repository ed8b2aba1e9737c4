"""Old names of modules, which values pickled by earlier versions refer to."""

from __future__ import annotations

import importlib
import sys
from types import ModuleType
from typing import Final

_MOVED: Final = {
    "_events": "_model.events",
    "_infos": "_model.listings",
    "_payload_ref": "_model.json",
    "_status": "_model.status",
    "_tls": "_rpc.tls",
    "_values": "_model.log",
    "agents.timeline_values": "agents.timeline",
    "causality.values": "_model.causality",
    "contexts.cursor": "_model.cursor",
    "contexts.records": "contexts.node_records",
    "contexts.refusals": "contexts.rejected_edits",
    "history.beginning": "history.hash_chain",
    "history.bringing": "history.apply_merge",
    "history.changes": "history.diff",
    "history.merging": "history.merge",
    "integrations.google_adk._layout": "integrations.google_adk._sessions",
    "retention.values": "retention",
    "runs.decorator": "runs.step_decorator",
    "runs.question": "runs.questions",
    "schemas.known": "schemas.known_schemas",
    "schemas.models": "schemas.pydantic_models",
    "schemas.report": "schemas.migration_results",
    "schemas.subjects": "_model.schemas",
    "schemas.values": "_model.schemas",
    "secrets.subject_folder": "secrets.subject_keys",
    "secrets.subject_vault": "secrets.subject_keys",
    "steps.steps": "runs.steps",
    "steps.turn": "runs.turn",
    "steps.values": "runs.step_values",
    "testing.flaky_calls": "testing.flaky_client",
    "testing.local_node": "testing.node_process",
    "testing.verdict": "testing.report",
}


class _MovedModule(ModuleType):
    """Takes its attributes from the new module, which is imported when one is needed."""

    def __getattr__(self, name: str) -> object:
        if name.startswith("__"):
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        try:
            module = importlib.import_module(f"tallystick.{_MOVED[self.__name__.removeprefix('tallystick.')]}")
        except ImportError as error:  # Libraries that search all modules for a name expect no other error.
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}: {error}") from error
        value: object = getattr(module, name)
        return value


def add_moved_modules() -> None:
    """Make the old names importable."""
    for name in _MOVED:
        sys.modules.setdefault(f"tallystick.{name}", _MovedModule(f"tallystick.{name}"))
