"""An agent's history: differences, three-way merges, reverts, undo and redo.

Example:
    from tallystick import history

    history.merge({"a": 1}, {"a": 1, "b": 2}, {"a": 3}).value   # {'a': 3, 'b': 2}
"""

from tallystick.history.agent_like import Point
from tallystick.history.apply_merge import MergeResult
from tallystick.history.diff import StateChange, diff, digest
from tallystick.history.export import export
from tallystick.history.export_format import Signature
from tallystick.history.export_reader import ExportReader
from tallystick.history.hash_chain import Chain, beginning, oldest_kept_state
from tallystick.history.history import History
from tallystick.history.merge import NOTHING, MergeConflict, Merged, MergeResolver, merge

__all__ = [
    "NOTHING",
    "Chain",
    "ExportReader",
    "History",
    "MergeConflict",
    "MergeResolver",
    "MergeResult",
    "Merged",
    "Point",
    "Signature",
    "StateChange",
    "beginning",
    "diff",
    "digest",
    "export",
    "merge",
    "oldest_kept_state",
]
