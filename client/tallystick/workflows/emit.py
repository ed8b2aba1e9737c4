"""`tallystick.emit` and `tallystick.usage`: what the code of a workflow reports while it runs."""

from __future__ import annotations

import math
from collections.abc import Generator, Iterator, Mapping
from dataclasses import fields, is_dataclass
from decimal import Decimal
from itertools import islice
from typing import Final

from tallystick.errors import Invalid, Reason
from tallystick.runs.current import note_own_count
from tallystick.runs.details import recorder_of
from tallystick.runs.scope import CURRENT
from tallystick.v1 import workflow_pb2
from tallystick.workflows.execution import execution_of

USAGE_NAMES: Final = 32
"""Maximum number of different names in the usage of a run."""

_NAME_BYTES: Final = 200
_COUNTED_APART: Final = {
    "input_tokens": ("cache_read_input_tokens", "cache_creation_input_tokens"),
    "inputTokens": ("cacheReadInputTokens", "cacheWriteInputTokens"),
}
"""The input tokens of Anthropic and of Bedrock, each with the cached ones that it leaves out."""
_USAGE_DEPTH: Final = 3


class Emitted:
    """What `emit` returns. Async code may await it, which lets other tasks run."""

    def __await__(self) -> Generator[None]:
        yield


def emit(value: object) -> Emitted:
    """Add a value to the output of the current workflow run, for example to stream the tokens of a model.

    Any client can follow the values with `RunHandle.output`. A value is stored within 50 ms, and always before the
    result of the step that emitted it. If that step is attempted again, readers first get a `"reset"` event, so that
    they can drop the output of the earlier attempt. They also get one if the step fails for good.

    A step that is cancelled keeps its output, unless a step around it fails. If an outer step is attempted again, the
    output of a finished inner step is reset and sent again, unless it has more than a few thousand values or 512 KiB.

    A resolved secret is redacted even if it is spread over several strings that one step emits in a row. Emit a model's
    tokens as plain strings for that, with no other value or output of an inner step between them. A string that ends in
    at least the first four characters of a secret waits for the step's next value or its result, and is dropped if the
    step is cancelled. If up to three characters have already been stored, `{{redacted:secret}}` replaces the rest of
    the secret.

    In a plain run and in a step's `plain`, the call does nothing. Async code may await it, which lets other tasks run.

    Example:
        async for token in model.stream(messages):
            await tallystick.emit(token)

    Raises:
        Invalid: The value is not JSON, is larger than 256 KiB, or is nested deeper than 100 levels. With
            `OUTSIDE_RUN`, the caller belongs to no run, as on a thread of an ordinary pool.
        QuotaExceeded: The output of the run has reached 32 MiB.
    """
    _add(workflow_pb2.OUTPUT_KIND_VALUE, value)
    return Emitted()


def usage(reported: object = None, /, **numbers: float | Decimal | None) -> None:
    """Add figures, such as tokens or cost, to the current step. In a plain run or in `plain`, it does nothing.

    `RunInfo.usage` has the sums of a run and its children. What a failed attempt has reported counts too.

    A call outside a run raises `Invalid` (`OUTSIDE_RUN`), since no budget would count its figures. That includes the
    threads of an ordinary pool, so use `tallystick.current_run().agent.executor()` as the pool.

    If a timeout, a cancel or a broken stream cuts off a model call, a framework's adapter counts the tokens that the
    stream has reported so far. Many streams report them only at their end, and a run with a budget then gets a warning.
    So it does if a worker is killed during an adapter's call. For the call of a plain step, a kill gives no warning.
    A graph stores the begin of a model call while it sends the request, so a kill during that write gives none either.

    A budget counts only the figures that it names. If it names `dollars` or tokens, and a step reports other tokens but
    not that figure, the step fails with `UNCOUNTED_USAGE`. So it does if it runs a framework's agent without its
    adapter, and reports nothing. A framework's adapter reports `total_tokens` only if a budget names it.

    If each run starts the next, each has the sums of all the runs after it. If you delete an agent in the middle,
    earlier runs that have ended keep their sums, but may miss what is used from then on.

    Example:
        tallystick.usage(reply.usage, dollars=0.002)

    Args:
        reported: The usage object of a model's SDK, or a dict. Its numbers other than 0 are added under their own
            names, and nested ones under names such as `prompt_tokens_details.cached_tokens`. Those that don't fit into
            the limit of 32 figures are left out. Anthropic and Bedrock count cached tokens apart, so those are also
            added to their `input_tokens` or `inputTokens`.
        numbers: Further figures. A figure that is None is skipped.

    Raises:
        Invalid: a figure is not a finite number, or there are more than 32.
        QuotaExceeded: the code keeps reporting a budgeted figure after ten reports since the budget ran out. The
            figures still count. Don't catch this error, since nothing else stops a loop inside a step.
    """
    if isinstance(reported, int | float | Decimal | str):
        raise Invalid("a usage figure needs a name, as in usage(tokens=12)")
    named = {name: _plain(amount) for name, amount in numbers.items() if amount is not None}
    figures = dict(islice(_figures(reported), max(0, USAGE_NAMES - len(named)))) | named
    if len(figures) > USAGE_NAMES:
        raise Invalid(f"usage takes at most {USAGE_NAMES} figures", metadata={"limit": str(USAGE_NAMES)})
    for name, amount in figures.items():
        if not (name.isprintable() and 0 < len(name.encode()) <= _NAME_BYTES):
            raise Invalid(f"the name of a usage figure must be printable text of 1 to {_NAME_BYTES} bytes")
        if isinstance(amount, bool) or not isinstance(amount, int | float) or not math.isfinite(amount):
            raise Invalid(f"the usage {name!r} must be a finite number", metadata={"field": name})
    note_own_count("usage")
    if (scope := CURRENT.get()) and scope.inside and (recorder := recorder_of(scope.run.replay)):
        recorder.add_usage(scope.inside, figures)
    _add(workflow_pb2.OUTPUT_KIND_USAGE, figures)


def _plain(amount: float | Decimal) -> float:
    return float(amount) if isinstance(amount, Decimal) else amount


def _figures(reported: object, *path: str) -> Iterator[tuple[str, float]]:
    """Yield the numbers in a dict, a Pydantic model or another object, with their names."""
    if isinstance(reported, int | float | Decimal):
        if reported and not isinstance(reported, bool) and math.isfinite(reported):
            yield ".".join(path), _plain(reported)
    elif len(path) < _USAGE_DEPTH:
        for name, value in _with_cached_tokens(_fields(reported)).items():
            if not str(name).startswith("_"):
                yield from _figures(value, *path, str(name))


def _with_cached_tokens(given: Mapping[str, object]) -> Mapping[str, object]:
    for name, cached in _COUNTED_APART.items():
        if isinstance(fresh := given.get(name), int):
            return {**given, name: fresh + sum(each for each in map(given.get, cached) if isinstance(each, int))}
    return given


def _fields(value: object) -> Mapping[str, object]:
    if isinstance(value, Mapping):
        return value
    if is_dataclass(value):
        return {each.name: getattr(value, each.name, None) for each in fields(value)}
    newer = getattr(value, "model_extra", None)  # Pydantic keeps the fields that an SDK doesn't know yet here.
    return {**getattr(value, "__dict__", {}), **(newer if isinstance(newer, dict) else {})}


def _add(kind: workflow_pb2.OutputKind.ValueType, value: object) -> None:
    scope = CURRENT.get()
    if kind == workflow_pb2.OUTPUT_KIND_USAGE and scope and (payer := scope.run.payer) and not payer.run.has_ended:
        scope = payer
    if scope is not None and (execution := execution_of(scope)) is not None:
        execution.control.emit(scope, kind, value)
    elif not CURRENT.is_decided:
        raise Invalid(
            f"tallystick.{'usage' if kind == workflow_pb2.OUTPUT_KIND_USAGE else 'emit'} is called outside a run, or "
            "on a thread that its run doesn't know, so nothing would get its value",
            reason=Reason.OUTSIDE_RUN,
            advice="For threads, use `tallystick.current_run().agent.executor()` or `asyncio.to_thread`. In code that "
            "also works without a run, check `tallystick.current_run()` first.",
        )
