"""Remember which other agents the runs of an agent have written to, so that its erasure can list them.

A pair stays until the agent that was written to is deleted, also if the runs and their agent are gone. Nodes of 0.4.0
keep none, so pairs are stored only after a claim that all members can read has switched that on.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import Target
    from tallystick_node.core.workflows.records import RunRecord

_OWN_PREFIXES: Final = ("tallystick.", "claims/")
"""Questions are erased with their agent, and claims have only names."""


def note(tables: Tables, run: RunRecord | None, target: Target) -> None:
    """Record a write that can no longer be refused. `run` is its writer, if any."""
    if run is None or run.agent == target.agent or target.agent.startswith(_OWN_PREFIXES):
        return
    if tables.erasures.keeps_writes:
        tables.erasures.add_write(run.agent, target)
