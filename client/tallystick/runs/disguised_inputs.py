"""Find the steps whose calls look different in the code, but have the same name and arguments in a run.

Stored names can't change while runs are open, so a run can only warn of these or refuse them.
"""

from __future__ import annotations

import inspect
from functools import partial
from typing import Final

from tallystick._inspection.closures import captured
from tallystick.runs.step_function import StepCall

_PLAIN: Final = (str, bytes, int, float, bool, list, tuple, dict)
_VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


def disguised_input(call: StepCall) -> str:
    """Return a problem if something that looks like an argument or a step's name doesn't identify its call, or ""."""
    step, function = call.step, call.step.function
    if (name := step.owner_parameter) and name not in step.once_per and name in (step.identified_by or [name]):
        value, own_name = call.arguments[name], getattr(function, "__qualname__", "").rpartition("<locals>.")[2]
        is_class_method = isinstance(value, type) and "." in own_name
        if step.identified_by != () and (type(value) in _PLAIN if name == "self" else not is_class_method):
            return f"its parameter `{name}` counts as the object of a method and not as an argument. Rename it"
    if step.name is not None:
        return ""
    if isinstance(function, partial) and any(type(each) in _PLAIN for each in function.args):
        return "the positional arguments of its partial don't count. Pass them by keyword, or give the step a name"
    kinds = {each.kind for each in step.signature.parameters.values()}
    if kinds and kinds <= {*_VARIADIC} and any(map(inspect.isfunction, captured(inspect.unwrap(function)).values())):
        return "it has the name of a decorator's inner function. Use functools.wraps there, or give the step a name"
    return ""
