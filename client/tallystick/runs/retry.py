"""Decide whether a step that failed is tried again, and after how long."""

from __future__ import annotations

import math
from bdb import BdbQuit
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, Any, Final, final

from tallystick._frameworks import is_signal
from tallystick.errors import TallystickError
from tallystick.runs.errors.http_errors import retry_after_s

if TYPE_CHECKING:
    from tallystick.runs.limits.step_limit import StepLimit

ATTEMPTS: Final = 5
"""How often a failing step is tried in one call, if it may be repeated and `attempts` doesn't say otherwise."""

FIRST_PAUSE_S: Final = 0.5
LONGEST_PAUSE_S: Final = 60.0
"""Bounds of the pause between two attempts at a step. It doubles each time, with some jitter."""

LONGEST_CHOSEN_PAUSE_S: Final = 3600.0
"""The longest pause that `Retry-After` or `retry_on` can ask for. A longer one is cut to this."""

LONGEST_BACKOFF_S: Final = 365 * 86400.0
"""The longest pause that a `backoff` function can ask for. A longer one is cut to this."""

type RetryOn = type[Exception] | Sequence[type[Exception]] | Callable[[Any], bool | float | None]
"""The classes of the errors that are worth another attempt, or a function that decides it for an error."""

type Backoff = float | Callable[[int], float]
"""The first pause in seconds, or a function that returns the pause after the attempt with a given number."""

_FINAL: Final = "tallystick_is_final"
_FUTILE: Final = "tallystick_is_futile"
_ORDINARY: Final = "tallystick_is_ordinary"
_MISTAKES: Final = (TypeError, NameError, AttributeError)


@final  # A failed step is stored with the name of this class, by which later runs know that nothing happened.
class GiveUp(Exception):
    """Raise this to stop trying: `raise tallystick.GiveUp(error)`. The caller gets `error`.

    In a step, it ends the attempts and says that the step's effect did not happen, so nobody is asked whether it did.
    In the function of a run, it ends the run for good, and the next call of `Agent.run` begins a new one.

    A later call for the same `once_per` gets the same `effect_key`. If your service keeps a refusal under that key, as
    payment services do, pass the step the id of the customer's attempt too, and send a key that combines the two. Leave
    that id out of `once_per`, so that the order is still paid only once.

    Example:
        @tallystick.step(name="sms", once_per="number")
        def send_sms(number):
            try:
                gateway.send(number)
            except NoSuchNumber as error:
                raise tallystick.GiveUp(error)

    Raises:
        TypeError: `error` is not an exception.
    """

    def __init__(self, error: Exception) -> None:
        if not isinstance(error, Exception):
            raise TypeError("GiveUp takes the exception that the caller gets, as in GiveUp(ValueError('no stock'))")
        super().__init__(error)
        self.error: Final[Exception] = error.error if isinstance(error, GiveUp) else error

    def __str__(self) -> str:
        return f"{type(self.error).__name__}: {self.error}"


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """The options of `tallystick.step` about attempts."""

    attempts: int = ATTEMPTS
    retry_on: RetryOn | None = None
    backoff: Backoff | None = None
    timeout_s: float | None = None
    limit: StepLimit | None = None

    @property
    def usual_attempts(self) -> int:
        """The default of `attempts`. A failed call may have had its effect, so nothing is repeated unasked."""
        return 1 if self.retry_on is None and self.backoff is None else ATTEMPTS

    def problem(self) -> str | None:
        """Return what is wrong with the options, to follow the name of the step; None if they are valid."""
        if self.attempts < 1:
            return "has attempts below 1"
        if self.timeout_s is not None and not (_is_seconds(self.timeout_s) and self.timeout_s > 0):
            return "has a timeout_s that is not a number of seconds above 0"
        if not (self.backoff is None or callable(self.backoff) or _is_seconds(self.backoff)):
            return "has a backoff that is neither a number of seconds nor a function"
        if not all(isinstance(each, type) and issubclass(each, Exception) for each in self._classes() or ()):
            return "has a retry_on that is neither a class of exceptions, nor a list of them, nor a function"
        return None

    def pause_s(self, error: Exception, attempt: int, rng: Random) -> float | None:
        """Return the pause after the attempt with this number (1, 2, ...) has failed; None if it was the last."""
        is_own = isinstance(error, TallystickError) and not is_ordinary(error)
        if attempt >= self.attempts or is_own or isinstance(error, GiveUp | BdbQuit) or _FINAL in vars(error):
            return None
        wanted = self._wanted(error)
        if wanted is None or wanted is False:
            return None
        if wanted is not True:
            return _bounded(wanted)
        return max(self._backoff_s(attempt, rng), _bounded(retry_after_s(error)))

    def _backoff_s(self, attempt: int, rng: Random) -> float:
        if callable(self.backoff):
            return min(max(0.0, self.backoff(attempt)), LONGEST_BACKOFF_S)
        first_s = FIRST_PAUSE_S if self.backoff is None else self.backoff
        return min(first_s * 2.0 ** min(attempt - 1, 64), max(LONGEST_PAUSE_S, first_s)) * rng.uniform(0.5, 1.0)

    def _wanted(self, error: Exception) -> bool | float | None:
        if (classes := self._classes()) is not None:
            return isinstance(error, classes)
        if not callable(self.retry_on):
            return not (isinstance(error, _MISTAKES) or is_signal(error) or _FUTILE in vars(error))
        answer = self.retry_on(error)
        return answer if isinstance(answer, int | float) else bool(answer)

    def _classes(self) -> tuple[Any, ...] | None:
        if isinstance(self.retry_on, list | tuple):
            return tuple(self.retry_on)
        is_function = callable(self.retry_on) and not isinstance(self.retry_on, type)
        return None if self.retry_on is None or is_function else (self.retry_on,)


def mark_final(error: BaseException) -> None:
    """Mark the error of a step that has had all its attempts, so that an outer step does not try all of them again."""
    with suppress(AttributeError, TypeError):  # a class without a dictionary
        vars(error)[_FINAL] = True


def mark_futile(error: BaseException) -> None:
    """Mark an error that another attempt would get again. Only a `retry_on` can still ask for that attempt."""
    vars(error)[_FUTILE] = True


def mark_ordinary(error: TallystickError) -> None:
    """Mark the outage of something other than the run's own store, which counts like that of any other service."""
    vars(error)[_ORDINARY] = True


def is_ordinary(error: TallystickError) -> bool:
    """Return whether an error has that mark."""
    return _ORDINARY in vars(error)


@contextmanager
def exit_as_error(label: str) -> Iterator[None]:
    """Let `sys.exit` fail a step. If it left a task, it would end the event loop with all other runs."""
    try:
        yield
    except SystemExit as exit_:
        from tallystick._inspection.stacks import is_from_signal_handler

        if is_from_signal_handler(exit_):
            raise
        error = RuntimeError(f"step {label} called sys.exit")
        mark_final(error)
        raise error from exit_


def _is_seconds(value: object) -> bool:
    return isinstance(value, int | float) and math.isfinite(value) and value >= 0


def _bounded(pause_s: float) -> float:
    return min(max(0.0, pause_s), LONGEST_CHOSEN_PAUSE_S)
