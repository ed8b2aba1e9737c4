"""The items that a session gets for a reply whose turn is cut off before the SDK has added them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any


def session_items(output: Iterable[Any], *, omits_reasoning_ids: bool) -> list[dict[str, Any]]:
    """Return a reply's items as the SDK saves them. A call that the model has sent twice appears once."""
    by_call = {(each.get("type"), each.get("call_id") or at): each for at, each in enumerate(output)}
    items = [dict(each) for each in by_call.values()]
    for each in items:
        if each.get("status") is None:
            each.pop("status", None)
        if omits_reasoning_ids and each.get("type") == "reasoning":
            each.pop("id", None)
    return items


def without_text(items: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Leave out a reply's messages, and the ids with which OpenAI would demand them."""
    has_text = any(each.get("type") == "message" for each in items)
    kept, following = list[dict[str, Any]](), None
    for each in reversed(items):
        if (kind := each.get("type")) != "reasoning":
            following = kind
        if kind != "message" and (kept or kind != "reasoning"):
            drops_id = has_text and following in ("message", "function_call")
            kept.append({name: value for name, value in each.items() if not (drops_id and name == "id")})
    return kept[::-1]
