"""Finds out from the names of a graph's nodes whether LangChain's middleware has yet to check a reply."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Final

from langchain_core.messages import AIMessage, BaseMessage, RemoveMessage
from langgraph.types import StateSnapshot

MODEL: Final = "model"
AFTER_MODEL: Final = ".after_model"
GUARDRAILS: Final = (AFTER_MODEL, ".after_agent")
"""How the names of the nodes end in which LangChain's middleware checks a reply."""

_IGNORING_TEXT: Final = {
    "HumanInTheLoopMiddleware", "ModelCallLimitMiddleware", "ShellToolMiddleware", "TodoListMiddleware",
    "ToolCallLimitMiddleware",
}  # fmt: skip


def is_in_guardrail(ns: str) -> bool:
    """Return whether LangGraph's name for a task is that of a guardrail, or of a task inside one."""
    return any(each.partition(":")[0].endswith(GUARDRAILS) for each in ns.split("|"))


def checks_text(node: str) -> bool:
    """Return whether a node could change or reject the text of a reply."""
    kind = node.rpartition(".")[0].partition("[")[0]
    stock = getattr(sys.modules.get("langchain.agents.middleware"), "PIIMiddleware", object)
    if kind == "PIIMiddleware" and "awrap_model_call" in vars(stock):  # Newer versions redact in the model's node.
        return False
    return node.endswith(GUARDRAILS) and kind not in _IGNORING_TEXT


def unchecked_reply(nodes: Iterable[str], state: StateSnapshot) -> AIMessage | None:
    """Return the last reply if the graph has stopped between the model and the end of that reply's checks."""
    messages = state.values.get("messages") if isinstance(state.values, dict) else None
    replies = [each for each in messages if isinstance(each, AIMessage)] if isinstance(messages, list) else []
    if not replies or MODEL in state.next:
        return None
    ends, names = GUARDRAILS[:1] if replies[-1].tool_calls else GUARDRAILS, [*nodes]
    order = [MODEL, *(name for end in ends for name in reversed(names) if name.endswith(end))]
    starts = [order.index(each.name) + (each.name not in state.next) for each in state.tasks if each.name in order]
    is_new = bool(replies[-1].tool_calls) or replies[-1] is state.values["messages"][-1]
    return replies[-1] if is_new and starts and any(map(checks_text, order[min(starts) :])) else None


def without_reply(messages: list[BaseMessage], reply: AIMessage | None) -> list[BaseMessage]:
    """Remove a reply, or only its text if middleware has already answered one of its tool calls."""
    if messages and messages[-1] is reply:
        return messages[:-1]
    return [each.model_copy(update={"content": ""}) if each is reply else each for each in messages]


def edits(old: list[BaseMessage], new: list[BaseMessage]) -> list[BaseMessage]:
    """Return the input that changes an agent's messages from the old ones to the new ones."""
    before, after = {each.id: each for each in old}, {each.id for each in new}
    removed = [RemoveMessage(id_) for id_ in before if id_ and id_ not in after]
    return [*removed, *(each for each in new if each.id and each != before.get(each.id))]
