"""Find the steps whose calls look different in the code, but have the same name and arguments in a run.

Stored names can't change while runs are open, so a run refuses these.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sized
from contextlib import suppress
from functools import partial
from typing import Final

from tallystick._inspection.closures import captured
from tallystick._util.signatures import signature
from tallystick.errors import Invalid
from tallystick.runs.current import CURRENT
from tallystick.runs.refusals import refusal
from tallystick.runs.step_function import StepCall

_PLAIN: Final = (str, bytes, int, float, bool, list, tuple, dict)


def disguised_input(call: StepCall) -> str:
    """Return a problem if something that looks like an argument or a step's name doesn't identify its call, or ""."""
    step, function = call.step, call.step.function
    if (name := step.parameters.owner) and _is_taken_for_owner(call, name):
        return f"its parameter `{name}` counts as the object of a method and not as an argument. Rename it"
    if step.name is not None:
        return ""
    if isinstance(function, partial) and any(type(each) in _PLAIN for each in function.args):
        return "the positional arguments of its partial don't count. Pass them by keyword, or give the step a name"
    if step.parameters.are_variadic and any(map(inspect.isfunction, captured(inspect.unwrap(function)).values())):
        return "it has the name of a decorator's inner function. Use functools.wraps there, or give the step a name"
    return ""


def check_options(method: str, function: Callable[..., object], args: Sized, **is_given: bool) -> None:
    """Raise `Invalid` if a method has taken a keyword as its option, although the function has that parameter too."""
    for name in filter(is_given.get, is_given):
        with suppress(TypeError, ValueError):  # Not every callable has a signature.
            if name in [*signature(function).parameters][1 + len(args) :]:
                error = Invalid(
                    f"`{name}` is an option of agent.{method}, so the parameter of that name in "
                    f"{getattr(function, '__name__', 'the function')} wouldn't get this value. Rename the parameter, "
                    "or pass it by position",
                    metadata={"field": name},
                )
                raise refusal(scope, error) if (scope := CURRENT.get()) else error


def _is_taken_for_owner(call: StepCall, name: str) -> bool:
    """Return whether `self` or `cls` has an ordinary argument that was meant to identify the call."""
    step, value = call.step, call.arguments[name]
    if name in step.once_per or (step.identified_by is not None and name not in step.identified_by):
        return False
    if name == "self":
        return type(value) in _PLAIN
    is_in_class = "." in getattr(step.function, "__qualname__", "").rpartition("<locals>.")[2]
    return not (is_in_class and isinstance(value, type))
