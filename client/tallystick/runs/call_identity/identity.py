"""The identity of steps and runs: the names under which they are stored and found again.

    run::IDENTITY:NUMBER:FUNCTION:CALL:COUNT     a call in a run
    run::IDENTITY:NUMBER.ended                   the run has ended
    run::IDENTITY:NUMBER:tallystick.KIND:KEY:N   a note of the run (`runs/notes.py`)
    once::NAME:VALUE                             a call that happens once for the agent's life

- IDENTITY stands for the run's function and arguments, CALL for the step's function, arguments and outer step.
- COUNT distinguishes equal calls.
- NUMBER counts down, so that the newest run of a function and its arguments is the first in the order of names.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import PurePath
from typing import Final

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, encode
from tallystick._model.serialize import argument_json
from tallystick.errors import Invalid, Reason

RUN: Final = "run::"
ONCE: Final = "once::"
"""The first part of the names of steps that happen once in an agent's life."""

NOTE: Final = "tallystick."
ASK: Final = "ask"
CHILD: Final = "run/"
"""What stands for FUNCTION, or begins it, in the names of notes, questions and child runs."""

STEP: Final = "step"
"""`Call.effect` for a step, whose function alone knows what it acts on."""

STEP_LABELS: Final[set[str]] = set()
"""The stored labels of all steps that this process has defined."""

NAMED_STEP: Final = "agent.step"
OTHERS_STEP: Final = NOTE + NAMED_STEP
SLEEP: Final = "agent.sleep"
RECEIVE: Final = "agent.receive"
WAIT_FOR: Final = "agent.wait_for"
LIMIT: Final = "agent.limit"
PATCHED: Final = "agent.patched"
DONE: Final = "done"
EDIT_CONTEXT: Final = "agent.edit_context"
READ_CONTEXT: Final = "agent.read_context"
READS: Final = frozenset({"agent.read", READ_CONTEXT, "run.status"})
RESULT: Final = "run.result"
RESULTS: Final = "agent.results"
EVENT_WAITS: Final = frozenset({ASK, RECEIVE, SLEEP, WAIT_FOR, RESULT, RESULTS})
"""The labels of the calls that wait for anything but a permit."""
WAITS: Final = EVENT_WAITS | {LIMIT}

IN_LOOP: Final = ("loop", "place")
"""The parameters that identify a call in the loop of a framework's agent."""

TURN_KEY: Final = "key"
"""The further argument of a turn's first call that stands for its agent and its key."""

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
_SPAWNED_MAIN: Final = "__mp_main__"
"""The name of the program's module in a process that `multiprocessing` has spawned."""


def function_name(function: Callable[..., object]) -> str:
    """Return the file and name of a function: `support.draft`.

    A file has the same name as a program (`python support.py`) and as a module (`import app.support`).

    Raises:
        Invalid: a lambda has no name.
    """
    return f"{module_name(function).rpartition('.')[2]}.{_own_name(function)}"


def former_name(function: Callable[..., object]) -> str | None:
    """Return the name under which 0.2.0 stored the calls of a function, if that is another one."""
    return f"{_SPAWNED_MAIN}.{_own_name(function)}" if _module_of(function) == _SPAWNED_MAIN else None


def module_name(function: Callable[..., object]) -> str:
    """Return the full name of a function's module, as far as it is known for a program: `app.support`."""
    module = _module_of(function)
    if module not in ("__main__", _SPAWNED_MAIN):
        return module
    main = sys.modules.get(module) or sys.modules["__main__"]
    spec = getattr(main, "__spec__", None)
    module = spec.name if spec is not None else _stem(getattr(main, "__file__", None) or "__main__")
    return module.removesuffix(".__main__")


def twin_modules(function: Callable[..., object], name: str = "") -> frozenset[str]:
    """Return the other loaded modules that have a function of the same stored name, as `crm.tasks` for `shop.tasks`."""
    return _twins(_module_of(function), name or function_name(function), len(sys.modules))


def without_partial(function: Callable[..., object]) -> Callable[..., object]:
    """Return the function within any `functools.partial` around it."""
    while isinstance(function, functools.partial):
        function = function.func
    return function


@functools.lru_cache(maxsize=1000)
def _twins(module: str, name: str, _loaded_modules: int) -> frozenset[str]:
    file, outermost, *_ = name.split(".")
    own_path = getattr(sys.modules.get(module), "__file__", None)
    named = {each: sys.modules.get(each) for each in list(sys.modules) if each.rpartition(".")[2] == file}
    members = {each: getattr(loaded, "__dict__", {}) for each, loaded in named.items() if each != module}
    return frozenset(
        each for each, found in members.items() if outermost in found and found.get("__file__") != own_path
    )


@functools.lru_cache(maxsize=8)
def _stem(path: str) -> str:
    return PurePath(path).stem


def _module_of(function: Callable[..., object]) -> str:
    function = without_partial(function)
    return getattr(function, "__module__", None) or type(function).__module__


def _own_name(function: Callable[..., object]) -> str:
    function = without_partial(function)
    name: str = getattr(function, "__qualname__", None) or type(function).__qualname__
    if name.endswith("<lambda>"):
        raise Invalid("a lambda has no name to find its results by: use a function", metadata={"field": "function"})
    return name.rpartition(_LOCALS)[2]


def check_label(name: str) -> None:
    """Raise `Invalid` unless a person's name for a step can be a part of stored names."""
    if _LABEL.fullmatch(name) is None:
        raise Invalid(
            f"the name of a step must be 1 to {LABEL_CHARS} of A-Z a-z 0-9 . _ / @ -, not {name[:80]!r}",
            reason=Reason.INVALID_NAME,
            metadata={"field": "name", "limit": str(LABEL_CHARS)},
        )


def run_values(function: Callable[..., object], args: tuple[object, ...], kwargs: Mapping[str, object]) -> object:
    """Return the arguments of a run as one value, those of a partial function included."""
    given: list[object] = [*args]
    while isinstance(function, functools.partial):
        given = [*function.args, function.keywords, *given]
        function = function.func
    return {"args": given, "kwargs": kwargs} if kwargs else given


def run_arguments(function: Callable[..., object], args: tuple[object, ...], kwargs: Mapping[str, object]) -> JSON:
    """Return the arguments of a run as JSON."""
    try:
        return argument_json(run_values(function, args, kwargs))
    except Invalid as error:
        text = f"an argument of the run: {error.message}. Connections belong in globals or closures"
        raise Invalid(text, reason=error.reason, metadata=error.metadata) from None


def run_identity(function: Callable[..., object], arguments: JSON, name: str | None = None) -> str:
    """Return the common part of the names of all runs of a function with these arguments.

    Args:
        name: stands for the function, in place of its usual name.
    """
    return f"{RUN}{digest_of([name or function_name(function), arguments])}:"


def run_name(identity: str, number: int) -> str:
    """Return the name of a run."""
    return f"{identity}{number:08}"


def identity_of(run: str) -> str:
    """Return the identity in the name of a run."""
    return run.rpartition(":")[0] + ":"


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


def call_digest(label: str, inside: str, arguments: JSON) -> str:
    """Return what equal calls have in common, wherever they are in the code.

    Args:
        label: name of the step or its function.
        inside: stored name of the step that makes the call; "" for the run itself.
    """
    return digest_of([label, inside, arguments])


def call_name(run: str, label: str, call: str, count: int) -> str:
    """Return the name of a call in a run.

    Args:
        label: name of the step or its function. Only its last characters are shown: `call` stands for all of it.
        call: digest of function, arguments and outer step.
    """
    return f"{run}:{stored_label(label)}:{call}:{count}"


def call_key(digest: str, count: int, wait: int) -> str:
    """Return the key of the notes about a call. `wait` is 1 unless the call continues a question."""
    return digest_of([digest, count, wait])


@functools.lru_cache(maxsize=1000)
def stored_label(label: str) -> str:
    """Return a label as it stands in the names of calls."""
    return _UNFIT.sub("-", label)[-LABEL_CHARS:]


def call_parts(name: str) -> tuple[str, str, int]:
    """Return the label, the digest and the count in the name of a call."""
    _, label, digest, count = name.rsplit(":", 3)
    return label, digest, int(count)


def name_again(name: str) -> str:
    """Return the name of the call that replaces a stored one in a retry from a call."""
    run, label, digest, count = name.rsplit(":", 3)
    return f"{run}:{label}:{digest_of([digest, 'again'])}:{count}"


def function_in(name: str) -> str:
    """Return the part of a step's name that stands for its function."""
    if name.startswith(ONCE):
        return name.removeprefix(ONCE).partition(":")[0]
    return name.rsplit(":", 2)[0].rpartition(":")[2]


def once_name(name: str, values: Sequence[JSON]) -> str:
    """Return the name of a step that happens once for these values.

    `7`, `7.0` and `"7"` are the same value, since programs often read an id now as a number and now as text.

    Raises:
        Invalid: a value is missing: all calls without it would count as one.
    """
    texts = [_once_value(name, value) for value in values]
    full = ":".join([f"{ONCE}{name}", *texts])
    return full if len(full) <= _NAME_CHARS else f"{ONCE}{name}::{digest_of([*texts])}"


def once_values(name: str) -> list[str]:
    """Return the values in a result of `once_name`, as they are written there."""
    return re.findall(":(:?[^:]+)", name.removeprefix(ONCE))


def _once_value(name: str, value: JSON) -> str:
    if value is None or value == "":
        raise Invalid(f"step {name!r} happens once per value, but the value is {value!r}", metadata={"step": name})
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    text = value if isinstance(value, str) else encode(value).decode()
    return text if _VALUE.fullmatch(text) else f":{digest_of(value)}"
