"""`make test-under-load`: runs pytest several times while other processes keep every core busy, to make races show."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys

# It ends by itself if this program is killed.
BUSY = f"import os\nwhile os.getppid() == {os.getpid()}: sum(range(100_000))"


def main(rounds, *pytest_arguments):
    with contextlib.ExitStack() as stack:
        for _ in range(os.cpu_count() or 1):
            # Linux shares the cores between sessions, and each node has a session of its own.
            busy = stack.enter_context(subprocess.Popen([sys.executable, "-c", BUSY], start_new_session=True))
            stack.callback(busy.kill)
        codes = [subprocess.call([sys.executable, "-m", "pytest", *pytest_arguments]) for _ in range(int(rounds))]
    print(f"rounds: {codes.count(0)} passed, {len(codes) - codes.count(0)} failed")
    return any(codes)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
