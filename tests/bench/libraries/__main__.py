"""Kills each program after some answers, starts it again, and prints the table of docs/comparison.md."""

from __future__ import annotations

import signal
import subprocess
import sys
import tempfile
from collections import Counter
from importlib.metadata import version
from pathlib import Path

from tests.bench.libraries.world import SENT, TICKETS, answer_to

_ROOT = Path(__file__).resolve().parents[3]


def sent_by(library: str, program: str, order: str) -> list[list[str]]:
    """Start a program twice, and return what it has sent."""
    with tempfile.TemporaryDirectory() as folder:
        for word, code in (("killed", -signal.SIGKILL), (order, 0)):
            done = subprocess.run(
                [sys.executable, "-m", f"{__package__}.with_{library.lower()}", program, word],
                cwd=folder,
                env={"PYTHONPATH": str(_ROOT)},  # without the user's settings for tracing services
                capture_output=True,
                text=True,
                timeout=300,
                check=False,
            )
            if done.returncode != code:
                sys.exit(f"the program with {library} ended with {done.returncode}:\n{done.stderr}")
        return [line.split() for line in (folder / SENT).read_text().splitlines()]


def shipment(library: str) -> str:
    """Which carriers shipped the parcel."""
    return "shipped by " + " and by ".join(carrier for _, carrier in sent_by(library, "fallback", "same"))


def outcome(library: str, order: str) -> str:
    """What the customers got."""
    sent = sent_by(library, "tickets", order)
    counts = Counter(int(ticket) for ticket, _ in sent)
    faults = {
        "never answered": sum(counts[ticket] == 0 for ticket in TICKETS),
        "answered twice": sum(counts[ticket] > 1 for ticket in TICKETS),
        "with another's answer": sum(answer != answer_to(int(ticket)) for ticket, answer in sent),
    }
    return ", ".join(f"{count} {fault}" for fault, count in faults.items() if count) or "each answered once"


if __name__ == "__main__":
    print("| library | continued in the same order | continued in reverse | continued after a fallback |")
    print("|---|---|---|---|")
    for name in ("Tallystick", "DBOS", "LangGraph"):
        cells = [f"{name} {version(name)}", outcome(name, "same"), outcome(name, "reversed"), shipment(name)]
        print("|", " | ".join(cells), "|", flush=True)
