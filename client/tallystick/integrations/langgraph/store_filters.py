"""The filters of a store's `search`, and the conditions of its `list_namespaces`."""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from langgraph.store.base import MatchCondition

Test: TypeAlias = Callable[[Any], bool]

WILDCARD: Final = "*"

_ORDERS: Final[Mapping[str, Callable[[Any, Any], bool]]] = {
    "$gt": operator.gt,
    "$gte": operator.ge,
    "$lt": operator.lt,
    "$lte": operator.le,
}


def compile_filter(wanted: Mapping[str, Any]) -> Test:
    """Return a test for the values of items. A missing field counts as None. `wanted` is a result of `as_json`.

    Raises:
        ValueError: an unknown operator, as in LangGraph's stores.
    """
    tests = [(name, _compile(each)) for name, each in wanted.items()]
    return lambda value: isinstance(value, dict) and all(test(_field(value, name)) for name, test in tests)


def has_match(namespace: Sequence[str], condition: MatchCondition) -> bool:
    """Return whether a namespace begins or ends as the condition requires."""
    count = len(condition.path)
    if len(namespace) < count:
        return False
    labels = namespace[:count] if condition.match_type == "prefix" else namespace[len(namespace) - count :]
    return all(wanted in (WILDCARD, label) for wanted, label in zip(condition.path, labels, strict=True))


def _compile(wanted: Any) -> Test:
    if isinstance(wanted, Mapping):
        if not any(str(name).startswith("$") for name in wanted):
            return compile_filter(wanted)
        tests = [_operator(name, operand) for name, operand in wanted.items()]
        return lambda value: all(test(value) for test in tests)
    if isinstance(wanted, list):
        each = [_compile(element) for element in wanted]
        return lambda value: (
            isinstance(value, list)
            and len(value) == len(each)
            and all(test(element) for test, element in zip(each, value, strict=True))
        )
    return lambda value: bool(value == wanted)


def _operator(name: str, operand: Any) -> Test:
    if name in _ORDERS:
        return lambda value: _is_in_order(_ORDERS[name], value, operand)
    if name not in ("$eq", "$ne"):
        raise ValueError(f"Unsupported operator: {name}. A filter has $eq, $ne, {', '.join(_ORDERS)}")
    return lambda value: bool(value == operand) is (name == "$eq")


def _is_in_order(compare: Callable[[Any, Any], bool], value: Any, operand: Any) -> bool:
    """Compare two texts as texts, and all else as numbers. A value that is neither does not match."""
    if isinstance(value, str) and isinstance(operand, str):
        return compare(value, operand)
    try:
        return compare(*(float(each) if isinstance(each, str) else each + 0 for each in (value, operand)))
    except (TypeError, ValueError):
        return False


def _field(value: dict[str, Any], name: str) -> Any:
    """Return the field of this name; without one, a name with periods is a path, as in the SQLite store."""
    if name in value:
        return value[name]
    found: Any = value
    for part in str(name).split("."):
        found = found.get(part) if isinstance(found, dict) else None
    return found
