"""Decides whether an agent is idle, so that it can be deleted without taking anything from unfinished work."""

from __future__ import annotations

import re
from contextlib import closing
from typing import TYPE_CHECKING, Final

from tallystick._model.names import MANAGED_PREFIXES
from tallystick._model.owned_names import pause_request
from tallystick._model.question_names import ANSWERED_SEQ, questions_prefix
from tallystick_node.core.runs import ONCE_PREFIX
from tallystick_node.core.types import MAIN, Target

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables

_QUESTIONS_READ: Final = 1000
"""An agent with so many stored questions stays, since a further one may be open."""

_UNMARKED_LAYOUTS: Final = (
    (r"/(graph|subgraph/[^/]+)$", ("token",)),  # LangGraph
    (r"/(graph|subgraph/[^/]+)$", ("writes",)),
    (r"/(graph|subgraph/[^/]+)/(kept|effects)-[^/]+$", ()),
    ("", ("head", "value", "created_us")),
    (r"(apps|users/[^/]+)/[^/]+$", ("state",)),  # Google ADK
    (r"events(/[^/]+){5}$", ("events",)),
    ("sessions/", ("ids", "life", "pages")),
    ("conversations/", ("head",)),  # Pydantic AI
    ("records/", ("record",)),
    ("/sessions/", ("creation", "id")),  # Claude Agent SDK
    (r"/transcripts/[^/]+/(main|sub/[^/]+)$", ()),
    ("", ("items", "count")),  # OpenAI Agents SDK
    ("", ("run_state",)),
    ("", ("summary", "task", "changes", "write")),  # A2A
    ("", ("key", "data")),  # Strands
)
"""The name and the keys of each kind of agent that integrations wrote up to 0.3.0, which marked no prefix."""


def why_kept(tables: Tables, target: Target, before_unix_ms: int, *, spares_once_steps: bool = True) -> str:
    """Return what an agent has that keeps it, such as "a lease"; "" if it has been idle since before a time.

    Replicas apply this, so a change of the rules needs a new peer version.
    """
    namespace, agent, rows = target.namespace, target.agent, tables.workflows
    if tables.agent_deletions.last_used_unix_ms(target) >= before_unix_ms:
        return "recent use"
    questions = tables.agent_deletions.matching(namespace, questions_prefix(agent), "", "", _QUESTIONS_READ)
    reasons = {
        "a lease": any(tables.leases.held_of_agent(namespace, name) for name in (agent, pause_request(agent, MAIN))),
        "a kept run": rows.has_runs(target),
        "a run that waits for its state": tables.agent_deletions.is_awaited(target),
        "a schedule": rows.count_schedules(target),
        "an unread message": rows.count_messages(target),
        "an open question": len(questions) == _QUESTIONS_READ or any(log.seq < ANSWERED_SEQ for log in questions),
        "recent use": any(log.time_unix_ms >= before_unix_ms for log in questions),
        "a pin or a team checkpoint": tables.agent_deletions.is_pinned(target),
        "a step with once_per": spares_once_steps and _has_once_steps(tables, target),
    }
    return next((reason for reason, applies in reasons.items() if applies), "") or _why_managed(tables, target)


def _has_once_steps(tables: Tables, target: Target) -> bool:
    if (log := tables.log(target)) is None:
        return False
    with closing(tables.steps.own_attempts(log.number, ONCE_PREFIX)) as attempts:
        return next(attempts, None) is not None


def _why_managed(tables: Tables, target: Target) -> str:
    has_default = any(f"/{each}" in f"/{target.agent}" for each in MANAGED_PREFIXES)  # It may follow a tenant's name.
    if has_default or tables.agent_deletions.has_store_mark(target):
        return "the prefix of an integration or of claims"
    state = tables.document(log).root if (log := tables.log(target)) else None
    keys = set(state) if isinstance(state, dict) else set()
    fits = any(keys.issuperset(needed) and re.search(name, target.agent) for name, needed in _UNMARKED_LAYOUTS)
    return "the layout of an integration" if fits else ""
