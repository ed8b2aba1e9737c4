"""Names of the steps of runs.

    run::IDENTITY:NUMBER:FUNCTION:CALL:COUNT     a call in a run
    run::IDENTITY:NUMBER.ended                   the run has ended
    once::NAME:VALUE                             a call that happens once for the agent's life

- IDENTITY stands for the run's function and arguments, CALL for the step's function, arguments and outer step.
- NUMBER counts down, so that the newest run of a function and its arguments is the first in the order of names.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import PurePath
from typing import Final

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, encode
from tallystick.errors import Invalid, Reason

ONCE: Final = "once::"
"""The first part of the names of steps that happen once in an agent's life."""

FIRST_RUN: Final = 99_999_999
"""The number of the first run. Each later one has the number below."""

LABEL_CHARS: Final = 60
"""Maximum length of the name of a step, `step(name=...)`."""

_NAME_CHARS: Final = 200
_VALUE_CHARS: Final = 40
_LABEL: Final = re.compile(rf"[A-Za-z0-9._/@-]{{1,{LABEL_CHARS}}}")
_VALUE: Final = re.compile(rf"[A-Za-z0-9._/@-]{{1,{_VALUE_CHARS}}}")
_UNFIT: Final = re.compile(r"[^A-Za-z0-9._/@-]")
_ENDED: Final = ".ended"
_LOCALS: Final = "<locals>."


def function_name(function: Callable[..., object]) -> str:
    """Return the file and name of a function: `support.draft`.

    A file has the same name as a program (`python support.py`) and as a module (`import app.support`).

    Raises:
        Invalid: a lambda has no name.
    """
    while isinstance(function, functools.partial):
        function = function.func
    module = getattr(function, "__module__", None) or type(function).__module__
    name = getattr(function, "__qualname__", None) or type(function).__qualname__
    if name.endswith("<lambda>"):
        raise Invalid("a lambda has no name to find its results by: use a function", metadata={"field": "function"})
    return f"{_file_name(module)}.{name.rpartition(_LOCALS)[2]}"


def _file_name(module: str) -> str:
    if module == "__main__":
        main = sys.modules["__main__"]
        spec = getattr(main, "__spec__", None)
        module = spec.name if spec is not None else PurePath(getattr(main, "__file__", None) or module).stem
        module = module.removesuffix(".__main__")
    return module.rpartition(".")[2]


def check_label(name: str) -> None:
    """Raise `Invalid` unless a person's name for a step can be a part of stored names."""
    if _LABEL.fullmatch(name) is None:
        raise Invalid(
            f"the name of a step must be 1 to {LABEL_CHARS} of A-Z a-z 0-9 . _ / @ -, not {name[:80]!r}",
            reason=Reason.INVALID_NAME,
            metadata={"field": "name", "limit": str(LABEL_CHARS)},
        )


def run_identity(function: Callable[..., object], arguments: JSON) -> str:
    """Return the common part of the names of all runs of a function with these arguments."""
    return f"run::{digest_of([function_name(function), arguments])}:"


def run_name(identity: str, number: int) -> str:
    """Return the name of a run."""
    return f"{identity}{number:08}"


def ended_name(run: str) -> str:
    """Return the name of the step that records the end of a run. It is the first of the run's names."""
    return run + _ENDED


def next_run(identity: str, newest: str) -> str:
    """Return the run to continue, or a new one if the newest has ended.

    Args:
        newest: the first name of a completed step that begins with `identity`; "" if there is none.
    """
    if not newest:
        return run_name(identity, FIRST_RUN)
    number = int(newest.removeprefix(identity)[:8])
    return run_name(identity, number - newest.endswith(_ENDED))


def call_name(run: str, label: str, call: str, count: int) -> str:
    """Return the name of a call in a run.

    Args:
        label: name of the step or its function. Only its last characters are shown: `call` stands for all of it.
        call: digest of function, arguments and outer step.
    """
    return f"{run}:{_UNFIT.sub('-', label)[-LABEL_CHARS:]}:{call}:{count}"


def once_name(name: str, values: Sequence[JSON]) -> str:
    """Return the name of a step that happens once for these values.

    `7`, `7.0` and `"7"` are the same value, since programs often read an id now as a number and now as text.

    Raises:
        Invalid: a value is missing: all calls without it would count as one.
    """
    texts = [_once_value(name, value) for value in values]
    full = ":".join([f"{ONCE}{name}", *texts])
    return full if len(full) <= _NAME_CHARS else f"{ONCE}{name}::{digest_of([*texts])}"


def _once_value(name: str, value: JSON) -> str:
    if value is None or value == "":
        raise Invalid(f"step {name!r} happens once per value, but the value is {value!r}", metadata={"step": name})
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    text = value if isinstance(value, str) else encode(value).decode()
    return text if _VALUE.fullmatch(text) else f":{digest_of(value)}"
