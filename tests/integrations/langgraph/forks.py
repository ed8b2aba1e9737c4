"""Runs programs in forks of a process that has imported LangGraph, since that import takes seconds."""

import multiprocessing
import os
import sys
import tempfile

from tallystick.testing.savers import worker

_WITHIN_S = 120


def run_program(source, *arguments):
    """Return the exit code and the output of a program. Unlike `python -c`, it may skip the handlers of `atexit`."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([worker.__name__])  # The kit for savers shares this server.
    with tempfile.NamedTemporaryFile("r") as output:
        process = context.Process(target=_execute, args=(source, arguments, output.name))
        process.start()
        try:
            process.join(_WITHIN_S)
            assert process.exitcode is not None, "the program didn't end"
        finally:
            process.kill()
            process.join()
        return process.exitcode, output.read()


def _execute(source, arguments, output):
    os.dup2(os.open(output, os.O_WRONLY), sys.stdout.fileno())
    sys.argv[1:] = arguments
    exec(source, {"__name__": "__main__"})  # noqa: S102 - the test's own program
