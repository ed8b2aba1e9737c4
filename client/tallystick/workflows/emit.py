"""`tallystick.emit` and `tallystick.usage`: what the code of a workflow reports while it runs."""

from __future__ import annotations

import math
from collections.abc import Generator
from typing import Final

from tallystick.errors import Invalid
from tallystick.runs.scope import CURRENT
from tallystick.v1 import workflow_pb2
from tallystick.workflows.execution import execution_of

USAGE_NAMES: Final = 32
"""Maximum number of different names in the usage of a run."""

_NAME_BYTES: Final = 200


class Emitted:
    """What `emit` returns. Async code may await it, which lets other tasks run."""

    def __await__(self) -> Generator[None, None, None]:
        yield


def emit(value: object) -> Emitted:
    """Add a value to the output of the current workflow run, for example to stream the tokens of a model.

    Any client can follow the values with `RunHandle.output`. A value is stored within 50 ms, and always before the
    result of the step that emitted it. If that step is attempted again, readers first get a `"reset"` event, so that
    they can drop the output of the earlier attempt.

    Outside a workflow, the call does nothing. Async code may await it, which lets other tasks run.

    Example:
        async for token in model.stream(messages):
            await tallystick.emit(token)

    Raises:
        Invalid: The value is not JSON, or is larger than 256 KiB.
        QuotaExceeded: The output of the run has reached 32 MiB.
    """
    _add(workflow_pb2.OUTPUT_KIND_VALUE, value)
    return Emitted()


def usage(**numbers: float) -> None:
    """Add figures, such as tokens or cost, to the current step. Outside a workflow it does nothing.

    `RunInfo.usage` has the sums of a run and its children. Attempts that fail count too, since they were paid for.

    Example:
        tallystick.usage(input_tokens=reply.usage.prompt_tokens, dollars=0.002)

    Raises:
        Invalid: a figure is not a finite number, or there are more than 32.
    """
    if len(numbers) > USAGE_NAMES:
        raise Invalid(f"usage takes at most {USAGE_NAMES} figures", metadata={"limit": str(USAGE_NAMES)})
    for name, amount in numbers.items():
        if not (name.isprintable() and 0 < len(name.encode()) <= _NAME_BYTES):
            raise Invalid(f"the name of a usage figure must be printable text of 1 to {_NAME_BYTES} bytes")
        if isinstance(amount, bool) or not isinstance(amount, int | float) or not math.isfinite(amount):
            raise Invalid(f"the usage {name!r} must be a finite number", metadata={"field": name})
    _add(workflow_pb2.OUTPUT_KIND_USAGE, numbers)


def _add(kind: workflow_pb2.OutputKind.ValueType, value: object) -> None:
    scope = CURRENT.get()
    if scope is not None and (execution := execution_of(scope)) is not None:
        execution.control.emit(scope, kind, value)
