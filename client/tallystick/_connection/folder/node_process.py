"""Start the node of a folder, in a process and session of its own."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import weakref
from pathlib import Path
from typing import Final

from tallystick._common.encryption.store_keys import NO_KEYS, StoreKeys
from tallystick.errors import Reason, TallystickError, Unavailable, error_for

MODULE: Final = "tallystick_node.folder"
KEYS_FLAG: Final = "--keys-on-stdin"
_REPORT_BYTES: Final = 64 * 1024


class NodeStart:
    """A node that is starting. Until it serves, it reports through a pipe why it cannot."""

    def __init__(self, folder: Path, keys: StoreKeys = NO_KEYS) -> None:
        python = _python()
        self._folder = folder
        self._text = b""
        given = _pipe_with(keys.encode() if keys.opening else b"")
        self._reading, writing = os.pipe()
        try:
            os.set_blocking(self._reading, False)
            # Its first process ends as soon as the second runs, so that the node is no child of this program: programs
            # that wait for all of their children would otherwise never end.
            self._process = subprocess.Popen(  # noqa: S603 - this Python
                [python, "-P", "-m", MODULE, str(folder), *([KEYS_FLAG] if keys.opening else [])],
                stdin=given,
                stdout=writing,
                stderr=writing,
                cwd="/",
                env=_environment(keys),
                start_new_session=True,
            )
        except OSError as error:
            os.close(self._reading)
            message = f"{python} cannot be started: {error.strerror}"
            raise Unavailable(message, reason=Reason.NODE_NOT_STARTED, advice="") from error
        finally:
            os.close(writing)
            os.close(given)
        self.close: Final = weakref.finalize(self, _close, self._reading, self._process)
        """Stop listening to the node, which continues. Further calls do nothing."""

    def failure(self) -> TallystickError | None:
        """Return why the node ended, or None while it is starting or serves."""
        try:
            while data := os.read(self._reading, _REPORT_BYTES):
                self._text = (self._text + data)[-_REPORT_BYTES:]
        except BlockingIOError:
            return None
        self._process.poll()
        return _failure(self._folder, self._text.decode(errors="replace").strip())

    def detach(self) -> None:
        """Wait for the end of the first process, so that the program does not find it among its children."""
        self._process.wait()


def _close(reading: int, process: subprocess.Popen[bytes]) -> None:
    os.close(reading)
    process.wait()


def _pipe_with(message: bytes) -> int:
    """Return a pipe to read a short message from. Unlike flags and variables, it appears in no list of processes."""
    reading, writing = os.pipe()
    with os.fdopen(writing, "wb") as pipe:
        pipe.write(message)
    return reading


def _python() -> str:
    """Return the path of Python, which programs may set as for `multiprocessing`.

    Raises:
        Unavailable: this program does not run in a plain Python, and would only start itself.
    """
    spawn = sys.modules.get("multiprocessing.spawn")  # It takes a while to import, and `set_executable` does that.
    found = os.fsdecode((sys.executable if spawn is None else spawn.get_executable()) or "")
    if found and not (getattr(sys, "frozen", False) and found == sys.executable):
        return found
    problem = "no Python to start the node with: name one with `multiprocessing.set_executable`"
    raise Unavailable(problem, reason=Reason.NODE_NOT_STARTED, advice="")


def _environment(keys: StoreKeys = NO_KEYS) -> dict[str, str]:
    """Return the variables of this process without settings of nodes and keys, and with absolute paths."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("TALLYSTICK_")}
    if keys.opening:
        variables = {name: value for name, value in variables.items() if not keys.is_in(value)}
    if "PYTHONPATH" in variables:
        paths = variables["PYTHONPATH"].split(os.pathsep)
        variables["PYTHONPATH"] = os.pathsep.join(os.path.abspath(path) for path in paths)  # noqa: PTH100
    return variables


def _failure(folder: Path, text: str) -> TallystickError:
    if not text:  # it was killed
        advice = "It may have been killed for lack of memory. `node.log` in the folder may say more."
        return Unavailable(
            f"the node of {folder} ended while it started", metadata={"folder": str(folder)}, advice=advice
        )
    last = text.splitlines()[-1]
    try:
        report = json.loads(last)
        return error_for(report["reason"], report["message"], {"folder": str(folder)})
    except ValueError, TypeError, KeyError:
        message = f"the node of {folder} could not start: {last}"
        return Unavailable(message, reason=Reason.NODE_NOT_STARTED, metadata={"folder": str(folder)})
