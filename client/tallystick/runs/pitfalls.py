"""Warn about programs that a continued run cannot repeat faithfully.

Programs that do these things can still be right, so they are not refused. Each warning is logged once in a process.
"""

from __future__ import annotations

import functools
import logging
import threading
from collections.abc import Callable, Iterable, Sized
from contextlib import suppress
from typing import Any, Final

from tallystick._frameworks import graph_task
from tallystick._model.digests import digest_of
from tallystick._model.json import encode
from tallystick._util.signatures import signature
from tallystick.errors import Invalid

_REMEMBERED: Final = 1000
"""The number of warnings that are remembered, so that they are not logged again."""

_WARNING_OF_REPORT: Final = threading.Lock()
"""`warn_once` remembers a text only afterwards, and meanwhile other threads or a handler of the log may report too."""

logger = logging.getLogger(__name__)


@functools.lru_cache(maxsize=_REMEMBERED)
def warn_once(text: str) -> None:
    """Log a warning, unless it was logged before."""
    logger.warning("%s", text)


def reported_outside_run(function: str, loss: str) -> None:
    """A thread without a run calls `usage` or `emit` while this process executes a workflow."""
    if not _WARNING_OF_REPORT.acquire(blocking=False):
        return
    try:
        warn_once(
            f"tallystick.{function} is called on a thread that is not part of a run, so {loss}. If a workflow or a "
            "step has given this thread its work, use `tallystick.current_run().agent.executor()` as the pool, or "
            "start that work with `contextvars.copy_context().run`, using a new copy for each task"
        )
    finally:
        _WARNING_OF_REPORT.release()


def released_by_suspension(workflow: str, what: str, remedy: str) -> None:
    """A suspension has ended a block that held a lease or a claim."""
    warn_once(
        f"workflow {workflow} was suspended while it held {what}. That released it, so others can take it while the "
        f"run waits. {remedy}"
    )


def cleaned_up_while_waiting(label: str) -> None:
    """A `finally` block has run steps because `ask` raised `TimeoutError`."""
    warn_once(
        f"{label} ran in a `finally` or `except` block after a wait for an answer had timed out. If the run is "
        "continued or retried and then gets the answer, that has already happened. Ask before the `try`, or wait for "
        "the answer without timeout_s"
    )


def closures_may_swap(label: str) -> None:
    """Equal calls of two closures overlap."""
    warn_once(
        f"two calls of step {label} run in parallel with equal arguments, but have captured different values. Those "
        "don't identify a call, so a replay can swap their results. Pass the value that differs as an argument"
    )


def check_effect_in_graph(label: str) -> None:
    """Warn if a step with `effect_key` is called in a LangGraph graph, which has a thread if it has a checkpointer."""
    if (task := graph_task()) and task.thread_id is not None:
        warn_once(
            f"step {label} is called in a graph with a checkpointer. When the graph continues, it skips its "
            "finished nodes, so this call can get the result of an earlier equal one and have no effect. Run "
            "the graph with run_graph of tallystick.integrations.langgraph"
        )


def continued_with_hidden_content(function: str) -> None:
    """A plain run is found by arguments whose JSON lacks some of their content."""
    warn_once(
        f"the unfinished run of {function} is continued, but its arguments have a secret, an excluded field or a field "
        "of a subclass, which don't identify a run. If only they say whom it is for, this call gets the results of "
        "another one, so pass a plain id too"
    )


def object_differs(what: str, fields: Iterable[str]) -> None:
    """A method gets what was stored for another object."""
    warn_once(
        f"{what} belongs to an object that differs in {', '.join(fields)}. Results are found by function and "
        "arguments, and `self` does not count. Pass what distinguishes the objects as an argument"
    )


def attribute_names(owner: object) -> list[str]:
    """Return the names of an object's own attributes, including those in slots."""
    return [
        *getattr(owner, "__dict__", ()),
        *(name for kind in type(owner).__mro__ for name in vars(kind).get("__slots__", ())),
    ]


def check_options(method: str, function: Callable[..., object], args: Sized, **is_given: bool) -> None:
    """Warn if a method has taken a keyword as its own option, although the function that it runs has that parameter."""
    for name in filter(is_given.get, is_given):
        with suppress(TypeError, ValueError):  # Not every callable has a signature.
            parameters = signature(function).parameters
            if name in [*parameters][1 + len(args) :]:
                warn_once(
                    f"`{name}` is an option of agent.{method}, so the parameter of that name in "
                    f"{getattr(function, '__name__', 'the function')} doesn't get this value. Rename the parameter"
                )


def plain_fields(owner: Any) -> dict[str, str]:
    """Return digests of those fields of an object that are JSON. Clients, locks and the like are left out."""
    if owner is None:
        return {}
    digests = {}
    for name in attribute_names(owner):
        value = getattr(owner, name, None)
        if not name.startswith("__") and (value is None or isinstance(value, str | int | float | list | tuple | dict)):
            try:
                encode(value)
                digests[name] = digest_of(value)  # type: ignore[arg-type]  # `encode` has checked it
            except Invalid, TypeError, RuntimeError:  # It is not JSON, or another thread is changing it.
                continue
    return digests


def differing(before: dict[str, str], after: dict[str, str]) -> list[str]:
    """Return the names of the fields that differ between two results of `plain_fields`."""
    return sorted(name for name in after if before.get(name) != after[name])


def used_outbox_in_workflow(workflow: str) -> None:
    """A workflow or one of its steps opens an outbox."""
    warn_once(
        f"workflow {workflow} uses an outbox. A crash or a partition repeats the step or the code around it, which "
        "then appends its entries twice. Return them from the step, and write them with agent.append outside it"
    )
