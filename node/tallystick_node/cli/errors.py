"""Exit codes and error messages of the command line.

| code | meaning |
|---|---|
| 0 | done |
| 1 | refused: not found, conflict, denied, or an unusable file; it will be refused again unless something changes |
| 2 | usage: an invalid option, argument or setting |
| 3 | unavailable: no leader, no node, or a port in use; a retry may help |
| 4 | undecided: the outcome of a write is unknown |
| 5 | corrupt: stored data is damaged |
| 6 | split: the nodes that answer are not one cluster with one leader (`status`) |
| 130 | stopped by Ctrl-C |

Expected errors are printed as one sentence on stderr. A traceback means a bug.
"""

from __future__ import annotations

import errno
import sys
from enum import IntEnum
from typing import IO, Any, Final

import click

from tallystick._common.printable import one_line
from tallystick.errors import REASONS, Corrupt, Reason, TallystickError, Unavailable, Undecided
from tallystick_node.config.values import ConfigError

NOBODY: Final = (
    "Start nodes (`tallystick dev` runs three on this machine), or name running ones with "
    "--endpoints. `tallystick status` shows which nodes answer, and TLS problems."
)
_FOR_COMMANDS: Final = {
    Reason.UNREACHABLE: NOBODY,
    Reason.UNDECIDED: "Check whether the change was made before you repeat the command.",
    Reason.CHECKPOINT_EXISTS: "Choose another name; `tallystick agent checkpoints` lists those that are taken.",
    Reason.BRANCH_EXISTS: "Choose another name; `tallystick agent branches` lists those that are taken.",
    Reason.WRONG_KEY: "Give the store's key as TALLYSTICK_STORE_KEY.",
}
"""Replaces general advice that names arguments of the Python client."""


class ExitCode(IntEnum):
    """Exit codes, as listed at the top of this file."""

    DONE = 0
    REFUSED = 1
    USAGE = 2
    UNAVAILABLE = 3
    UNDECIDED = 4
    CORRUPT = 5
    SPLIT = 6
    INTERRUPTED = 130


class CliError(click.ClickException):
    """An expected error, with a message, an exit code, and optional advice."""

    def __init__(self, message: str, exit_code: ExitCode, advice: str = "") -> None:
        super().__init__(message)
        self.code = exit_code
        self.advice = advice

    @property
    def exit_code(self) -> int:  # type: ignore[override]  # a constant of the class in click
        """Exit code, as click reads it."""
        return int(self.code)

    def show(self, file: IO[Any] | None = None) -> None:
        """Print the message to stderr, and the advice on a line of its own."""
        click.echo(f"tallystick: {one_line(self.message)}", file=file or sys.stderr)
        if self.advice:
            click.echo(f"  {one_line(self.advice)}", file=file or sys.stderr)


def failure_for(error: TallystickError | ConfigError | OSError) -> CliError:
    """Return the `CliError` for an expected exception."""
    if isinstance(error, ConfigError):
        return CliError(str(error), ExitCode.USAGE)
    if isinstance(error, OSError):
        where = f"{error.filename}: " if error.filename else ""
        code = ExitCode.UNAVAILABLE if error.errno == errno.EADDRINUSE else ExitCode.REFUSED
        return CliError(f"{where}{error.strerror or error}", code)
    if "tls" in error.metadata or error.metadata.get("field") == "tls":  # the message says what to do
        return CliError(str(error), _code_of(error))
    # The advice of any `Undecided` is about calls and their arguments.
    is_general = type(error) is Undecided or error.advice == REASONS[error.reason].advice
    advice = _FOR_COMMANDS.get(error.reason, error.advice) if is_general else error.advice
    return CliError(str(error), _code_of(error), advice)


def _code_of(error: TallystickError) -> ExitCode:
    if isinstance(error, Unavailable):
        return ExitCode.UNAVAILABLE
    if isinstance(error, Undecided):
        return ExitCode.UNDECIDED
    if isinstance(error, Corrupt):
        return ExitCode.CORRUPT
    return ExitCode.REFUSED


class Group(click.Group):
    """A command group that raises expected exceptions of its commands as `CliError`."""

    def invoke(self, ctx: click.Context) -> object:
        """Run the command. Raises `CliError` for expected errors."""
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            raise  # click exits silently if the reader of the output is closed
        except (TallystickError, ConfigError, OSError) as error:
            raise failure_for(error) from error
        except KeyboardInterrupt:
            raise click.exceptions.Exit(ExitCode.INTERRUPTED) from None
