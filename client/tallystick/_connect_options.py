"""Convert the arguments of `connect` to the parts of a client."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from tallystick._rpc.calls import Calls
from tallystick._rpc.endpoint import parse_address
from tallystick.causality.read_tracker import ReadTracker, TaskReadTrackers
from tallystick.errors import Invalid


def traced_calls() -> type[Calls]:
    """Return the class of calls with spans. Raises `Invalid` if OpenTelemetry is not installed."""
    try:
        from tallystick._rpc.tracing import TracedCalls
    except ImportError as error:
        raise Invalid("tracing needs OpenTelemetry: run `pip install '.[otel]'` in a clone of Tallystick") from error
    return TracedCalls


def trackers(observe: bool | Literal["task"]) -> ReadTracker | TaskReadTrackers:
    """Return the tracker of reads. Raises `Invalid` for another text than "task"."""
    if isinstance(observe, str) and observe != "task":
        raise Invalid(f'observe is True, False or "task", not {observe!r}', metadata={"field": "observe"})
    return TaskReadTrackers() if observe == "task" else ReadTracker(is_on=observe)


def addresses_of(endpoints: str | Path | Sequence[str]) -> list[str]:
    """Return each endpoint as `host:port`. Raises `Invalid` if one is not an address."""
    texts = str(endpoints).split(",") if isinstance(endpoints, str | Path) else endpoints
    return [parse_address(text) for text in texts if text.strip()]
