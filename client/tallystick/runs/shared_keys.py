"""Keep the effect key of a step from the tools of an agent that runs in it without an adapter."""

from __future__ import annotations

import sys
from contextlib import suppress
from contextvars import copy_context
from typing import Any

from tallystick.errors import Invalid
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import CURRENT, Scope


def check_key_is_own(scope: Scope) -> None:
    """Raise `Invalid` if the caller is in a framework's agent that has started within the scope."""
    if (calls := _framework_calls()) and not calls <= scope.context.copy().run(_framework_calls):
        problem = (
            "an agent reads the effect_key of the step or tool that runs it, so its effects would share one key. Give "
            "the agent its own TallystickDurability(), or call it with run_agent or run_graph. In a hook or an output "
            "function, put the effect into a step"
        )
        warn_once(problem)  # The agent may show the error only to its model.
        raise Invalid(problem, metadata={"loop": ""})


def _framework_calls() -> set[object]:
    """Return the runs of Pydantic AI, the tool call of OpenAI's SDK and the LangGraph task that the caller is in."""
    run_context: Any = getattr(sys.modules.get("pydantic_ai"), "RunContext", ())
    calls = {each.run_id for each in copy_context().values() if isinstance(each, run_context)}
    span = getattr(sys.modules.get("agents.tracing"), "get_current_span", lambda: None)()
    if span and span.span_data.type == "function":
        calls.add(span)
    if (runtime := sys.modules.get("langgraph.runtime")) and not CURRENT.is_narrowed:  # There, each task has a key.
        with suppress(RuntimeError, LookupError, AttributeError):  # The caller is no node.
            calls.add(runtime.get_runtime().execution_info.task_id)
    return calls
