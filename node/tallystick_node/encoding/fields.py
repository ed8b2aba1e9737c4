"""Checks of single fields in clients' requests."""

from __future__ import annotations

from tallystick.errors import Invalid, Reason
from tallystick_node.core import limits
from tallystick_node.core.json_values import parse_json
from tallystick_node.core.names import check_name
from tallystick_node.core.types import Idempotency, Target


def check_bytes(field: str, value: bytes, limit: int) -> None:
    """Raise `Invalid` (`TOO_LARGE`) if a value has more than `limit` bytes."""
    if len(value) > limit:
        raise Invalid(
            f"{field} has {len(value)} bytes, the limit is {limit}",
            reason=Reason.TOO_LARGE,
            metadata={"field": field, "limit": str(limit), "unit": "bytes"},
        )


def check_number(field: str, value: int, limit: int) -> None:
    """Raise `Invalid` (`TOO_LARGE`) if a number is greater than `limit`."""
    if value > limit:
        raise Invalid(
            f"{field} is {value}, the limit is {limit}",
            reason=Reason.TOO_LARGE,
            metadata={"field": field, "limit": str(limit)},
        )


def check_count(field: str, count: int, limit: int) -> None:
    """Raise `Invalid` (`TOO_LARGE`) if a list has more than `limit` items."""
    if count > limit:
        raise Invalid(
            f"{count} {field}, the limit is {limit}",
            reason=Reason.TOO_LARGE,
            metadata={"field": field, "limit": str(limit), "unit": "items"},
        )


def check_target(target: Target) -> None:
    """Raise `Invalid` (`INVALID_NAME`) unless namespace, agent and branch are valid names."""
    check_name("namespace", target.namespace)
    check_name("agent", target.agent)
    check_name("branch", target.branch)


def check_idempotency(idempotency: Idempotency | None) -> None:
    """Raise `Invalid` if the key is too long (`TOO_LARGE`) or empty (`INVALID_REQUEST`)."""
    if idempotency is None:
        return
    if not idempotency.key:
        raise Invalid("the idempotency key is empty", metadata={"field": "idempotency_key"})
    check_bytes("idempotency_key", idempotency.key.encode(), limits.KEY_BYTES)


def check_metadata(field: str, text: bytes, kind: type[dict[str, object]] | type[list[object]]) -> None:
    """Raise `Invalid` unless the text is empty, or JSON of the type `kind` within the size limit."""
    check_bytes(field, text, limits.METADATA_BYTES)
    if text and not isinstance(parse_json(text, field), kind):
        what = "an object" if kind is dict else "a list"
        raise Invalid(f"{field} is not {what}", reason=Reason.INVALID_JSON, metadata={"field": field})
