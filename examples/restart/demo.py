"""An agent is killed with SIGKILL and continues: `make demo`, or `python examples/restart/demo.py`.

The agent is `support.py`, the program of the README. It runs twice on one store in a temporary folder. Each of its
steps prints one line, and a step begins only after the result of the previous one is stored. So every line of the
killed process except the last one belongs to a finished step, and the second process must not print it again.

The exit code is 0 if all checks pass, 1 if a check or the agent fails, and 130 after Ctrl-C.
"""

import fcntl
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

PROGRAM: Final = Path(__file__).resolve().with_name("support.py")
TICKETS: Final = 4
KILL_AT: Final = "drafting an answer to 'Is it in stock?'"
DEADLINE_S: Final = 60.0
ATTEMPTS: Final = 3
"""On an overloaded machine the agent may finish before the signal is sent. The demo then begins again."""


class DemoError(Exception):
    """The demo could not be completed. The message says why."""


def run_agent(folder: Path, kill_at: str | None = None) -> tuple[list[str], bool]:
    """Run the agent and show its output. Return its steps' lines, and whether it was killed after `kill_at`."""
    lines = []
    command = [sys.executable, "-u", PROGRAM]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as agent:
        deadline = threading.Timer(DEADLINE_S, agent.kill)
        deadline.start()
        try:
            for line in agent.stdout:
                if line.rstrip() == kill_at:
                    agent.kill()
                if line.startswith(("drafting ", "sent ")):  # The other lines are Tallystick's log.
                    lines.append(line.rstrip())
                print(f"     {line.rstrip()}", flush=True)
            code = agent.wait()
        finally:
            deadline.cancel()
            agent.kill()
    was_killed = code == -signal.SIGKILL and kill_at in lines
    if code == -signal.SIGKILL and not was_killed:
        raise DemoError(f"The agent did not finish within {DEADLINE_S:.0f} seconds.")
    if code != 0 and not was_killed:
        raise DemoError(f"The agent ended with exit code {code}.")
    return lines, was_killed


def wait_for_node(store: Path) -> None:
    """Wait for the store's node, which ends by itself after its last client and holds a lock until then."""
    path, end_s = store / "node.lock", time.monotonic() + DEADLINE_S
    if not path.exists():
        return
    with path.open() as lock:
        while time.monotonic() < end_s:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                time.sleep(0.01)
            else:
                return
    raise DemoError(f"The node of the store did not end within {DEADLINE_S:.0f} seconds.")


@contextmanager
def temporary_folder() -> Iterator[Path]:
    """Yield a folder for the agent to run in, and remove it when no process uses it any more."""
    with tempfile.TemporaryDirectory(prefix="tallystick-demo-") as name:
        try:
            yield Path(name)
        finally:
            wait_for_node(Path(name) / "agents")


def kill_and_continue() -> tuple[list[str], list[str]]:
    """Return the lines of the process that was killed, and those of the process that continued its work."""
    for _ in range(ATTEMPTS):
        with temporary_folder() as folder:
            print(f"1. An agent begins to answer {TICKETS} tickets. Its store is a temporary folder.", flush=True)
            before, was_killed = run_agent(folder, KILL_AT)
            if was_killed:
                print("\n2. The agent is killed with SIGKILL (kill -9) in the middle of that step.")
                print("\n3. The same program is started again, and continues with the interrupted step.", flush=True)
                return before, run_agent(folder)[0]
        print("\nThe agent finished before it could be killed, so the demo begins again.\n")
    raise DemoError(f"The agent could not be killed in time in {ATTEMPTS} attempts.")


def check(before: Sequence[str], after: Sequence[str]) -> dict[str, bool]:
    """Return each claim about the output before and after the kill, and whether it is true."""
    finished = before[:-1]
    # The interrupted step may run again. Its line, which includes any effect key, must then be the same.
    steps = [*finished, *after] if after[:1] == before[-1:] else [*before, *after]
    answered = [line.partition(":")[0] for line in steps if line.startswith("sent ")]
    expected = [f"sent to ticket {number}" for number in range(1, TICKETS + 1)]
    repeated = set(finished) & set(after)
    return {
        f"None of the {len(finished)} steps that had finished before the kill ran again.": not repeated,
        f"Each of the {TICKETS} tickets got exactly one answer.": answered == expected,
    }


def main() -> int:
    """Run the demo, and return its exit code."""
    try:
        claims = check(*kill_and_continue())
    except DemoError as error:
        print(error, file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    print("\n4. The demo compares the output of the two processes.")
    for claim, is_true in claims.items():
        print(f"     {'ok' if is_true else 'FAILED'}: {claim}")
    print("\nThe agent's code is in examples/restart/support.py.")
    return 0 if all(claims.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
