"""What runs know of agent frameworks. It isn't in `integrations`, since it protects programs that use no adapter."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import suppress
from contextvars import Context, copy_context
from typing import Any, Final

_SIGNALS: Final = {
    "pydantic_ai": (
        "ModelRetry", "ToolFailed", "ApprovalRequired", "CallDeferred", "SkipModelRequest", "RetryModelRequest",
        "SkipToolValidation", "SkipToolExecution", "UsageLimitExceeded", "UserError",
    ),
    "agents": (
        "MaxTurnsExceeded", "InputGuardrailTripwireTriggered", "OutputGuardrailTripwireTriggered",
        "ToolInputGuardrailTripwireTriggered", "ToolOutputGuardrailTripwireTriggered",
    ),
    "langgraph": ("GraphBubbleUp", "GraphRecursionError"),
    "langchain": ("ModelCallLimitExceededError", "ToolCallLimitExceededError", "PIIDetectionError"),
    "langchain_core": ("ToolException",),
}  # fmt: skip
"""By package, the exceptions with which frameworks steer or end a loop. They are named so that none is imported."""

_LIMITS: Final = {"pydantic_ai": ("UsageLimitExceeded",), "agents": ("MaxTurnsExceeded",)}
_ENDINGS: Final = {
    "pydantic_ai": ("UnexpectedModelBehavior", *_LIMITS["pydantic_ai"]),
    "agents": ("ModelBehaviorError", *_SIGNALS["agents"]),
}


def is_signal(error: Exception) -> bool:
    """Return whether a framework steers or ends its loop with this exception."""
    return _is_one_of(error, _SIGNALS)


def is_exceeded_limit(error: BaseException) -> bool:
    """Return whether Pydantic AI or OpenAI's SDK has ended a loop for its number of calls or tokens."""
    return _is_one_of(error, _LIMITS)


def ends_loop(error: Exception) -> bool:
    """Return whether one of those two has ended a loop by a check that it repeats in each replay."""
    return _is_one_of(error, _ENDINGS)


def _is_one_of(error: BaseException, names: Mapping[str, tuple[str, ...]]) -> bool:
    return any(kind.__name__ in names.get(kind.__module__.partition(".")[0], ()) for kind in type(error).__mro__)


def framework_context() -> Context | None:
    """Return a copy of the context variables, in which the frameworks keep their calls, or None if none is loaded."""
    loaded = sys.modules
    return copy_context() if "pydantic_ai" in loaded or "agents.tracing" in loaded or "langgraph" in loaded else None


def is_in_new_agent(before: Context | None, *, counts_graphs: bool) -> bool:
    """Return whether the caller is in a framework's agent that has started since `framework_context` was called."""
    calls = _calls(counts_graphs)
    return bool(calls - before.copy().run(_calls, counts_graphs) if calls and before else calls)


def graph_task() -> Any:
    """Return LangGraph's `ExecutionInfo` for the task that the caller is in, or None."""
    with suppress(RuntimeError, LookupError, AttributeError):  # The caller is no node.
        return (runtime := sys.modules.get("langgraph.runtime")) and runtime.get_runtime().execution_info
    return None


def _calls(counts_graphs: bool) -> set[object]:
    """Return the runs of Pydantic AI, the tool call of OpenAI's SDK and the LangGraph task that the caller is in."""
    run_context: Any = getattr(sys.modules.get("pydantic_ai"), "RunContext", ())
    calls = {each.run_id for each in copy_context().values() if isinstance(each, run_context)}
    span = getattr(sys.modules.get("agents.tracing"), "get_current_span", lambda: None)()
    if span and span.span_data.type == "function":
        calls.add(span)
    if counts_graphs and (task := graph_task()):
        calls.add(task.task_id)
    return calls
