"""Read the stored names of steps, which `runs/call_identity/identity.py` makes, to show them to people."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from tallystick._model.digests import digest_number

BOOKKEEPING: Final = "tallystick."
"""The start of the labels of steps that have no effect, and only store what a run must remember."""

ERROR: Final = f"{BOOKKEEPING}error"
"""The label of the step whose result is the error that ended an execution of a run."""

ERROR_CHARS: Final = 1000
"""Maximum length of that result, which is the type and the text of the error."""

_OTHERS_STEP: Final = f"{BOOKKEEPING}agent.step"
"""The label under which a run stores the result of another agent's `Agent.step`. It is a call of the code."""

_NAME: Final = re.compile(
    r"run::(?P<identity>[^:]+):(?P<number>[0-9]{8})(?:\.ended|:(?P<label>[^:]+):[^:]+:[0-9]+)",
)
_NUMBERS: Final = 100_000_000


class RunStep(NamedTuple):
    """The parts of the name of a step that belongs to one run.

    Attributes:
        identity: the digest of the run's function and arguments.
        number: 1 for the first run with this identity, then 2, and so on.
        label: the name of the step or of its function; "" for the step that records the end of the run.
    """

    identity: str
    number: int
    label: str

    @property
    def is_of_workflow(self) -> bool:
        """Whether the run is one of a workflow. Its identity is then the run's token, and its number means nothing."""
        return self.number == _NUMBERS


def run_step_of(name: str) -> RunStep | None:
    """Return the parts of a step's name, or None if the step does not belong to one run."""
    found = _NAME.fullmatch(name)
    return found and RunStep(found["identity"], _NUMBERS - int(found["number"]), found["label"] or "")


def prefix_of_delays(token: str) -> str:
    """Return the start of the names of the notes which say why the run of a workflow with this token is delayed."""
    return f"run::{token}:00000000:{BOOKKEEPING}delay:"


def number_of_step(name: str) -> int:
    """Return the number that stands for a step in a request to end it."""
    return digest_number(name)


def is_bookkeeping(name: str) -> bool:
    """Return whether a step only stores what a run must remember."""
    parts = run_step_of(name)
    return parts is not None and parts.label.startswith(BOOKKEEPING)


def is_note(name: str) -> bool:
    """Return whether a step is bookkeeping that stands for no call of a run's code."""
    return f":{BOOKKEEPING}" in name and is_bookkeeping(name) and f":{_OTHERS_STEP}:" not in name


def is_error(name: str) -> bool:
    """Return whether the result of a step is the error that ended an execution of a run."""
    parts = run_step_of(name)
    return parts is not None and parts.label == ERROR


def readable_name(name: str) -> str:
    """Return the name of a step without the digests that runs add. Bookkeeping is shown in parentheses."""
    parts = run_step_of(name)
    if parts is None:
        return name.removeprefix("once::")
    if parts.label.startswith(BOOKKEEPING):
        return f"({parts.label.removeprefix(BOOKKEEPING)})"
    return parts.label or "end of the run"
