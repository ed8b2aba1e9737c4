"""What the measured programs share. It imports little, since the start of a program is measured too."""

import itertools
import sys
import time

TEXT = "x" * 200
_numbers = itertools.count()


def new_name():
    return f"run-{next(_numbers)}"


def each_ms(function, count):
    """Calls a function so many times, and returns the mean time of a call."""
    began_s = time.perf_counter()
    for _ in range(count):
        function()
    return (time.perf_counter() - began_s) * 1000 / count


def serve(works):
    """Answers each line of the input, which has the name of a work and a count, with the milliseconds of one."""
    for line in sys.stdin:
        name, count = line.split()
        print(works[name](int(count)), flush=True)


def serve_steps(run):
    """Makes a first run, which is all that a small program does, and then serves. `run` takes a number of steps."""
    run(3)
    serve(
        {
            "step": lambda count: each_ms(lambda: run(count), 1) / count,
            "run": lambda count: each_ms(lambda: run(3), count),
        }
    )
