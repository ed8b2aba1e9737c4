"""The schema of an answer to LangChain's `HumanInTheLoopMiddleware`, whose interrupt has none.

LangGraph stores an answer before the middleware reads it, so one that does not fit would fail every later attempt too.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

_TEXT: Final = {"type": "string"}
_ACTION: Final = {
    "type": "object",
    "properties": {"name": _TEXT, "args": {"type": "object"}},
    "required": ["name", "args"],
}
_FURTHER_FIELDS: Final[Mapping[str, Mapping[str, Any]]] = {
    "edit": {"properties": {"edited_action": _ACTION}, "required": ["edited_action"]},
    "reject": {"properties": {"message": {"type": ["string", "null"]}}},
    "respond": {"properties": {"message": _TEXT}, "required": ["message"]},
}


def approval_schema(value: Any) -> dict[str, Any] | None:
    """Return the schema of the answer if the value of an interrupt asks for decisions on tool calls, and else None."""
    if not isinstance(value, Mapping):
        return None
    try:
        actions, configs = value["action_requests"], value["review_configs"]
        allowed = {config["action_name"]: config["allowed_decisions"] for config in configs}
        decisions = [_decision(allowed[action["name"]]) for action in actions]
    except (LookupError, TypeError):
        return None
    if not decisions:
        return None
    listed = {"type": "array", "prefixItems": decisions, "minItems": len(decisions), "maxItems": len(decisions)}
    return {
        "description": 'A decision for each tool call, in their order, such as {"decisions": [{"type": "approve"}]}',
        "type": "object",
        "properties": {"decisions": listed},
        "required": ["decisions"],
    }


def _decision(allowed: list[str]) -> dict[str, Any]:
    schema = {"type": "object", "properties": {"type": {"enum": list(allowed)}}, "required": ["type"]}
    # Unlike `oneOf`, conditions give an error that names the field.
    conditions = [
        {"if": {"properties": {"type": {"const": kind}}, "required": ["type"]}, "then": fields}
        for kind, fields in _FURTHER_FIELDS.items()
        if kind in allowed
    ]
    return {**schema, "allOf": conditions} if conditions else schema
