"""Kills each program after some answers, starts it again, and prints the tables of docs/comparison.md."""

from __future__ import annotations

import signal
import subprocess
import sys
import tempfile
from collections import Counter
from importlib.metadata import version
from pathlib import Path

from tests.benchmarks.libraries.world import SENT, TICKETS, answer_to

_ROOT = Path(__file__).resolve().parents[3]


def sent_by(library: str, program: str, change: str, option: str = "") -> tuple[list[list[str]], str]:
    """Start a program twice. Return what it has sent, and what it has printed the second time."""
    with tempfile.TemporaryDirectory() as folder:
        for word, code in (("killed", -signal.SIGKILL), (change, 0)):
            done = subprocess.run(
                [sys.executable, "-m", f"{__package__}.with_{library.lower()}", program, word, option],
                cwd=folder,
                env={"PYTHONPATH": str(_ROOT)},  # without the user's settings for tracing services
                capture_output=True,
                text=True,
                timeout=300,
                check=False,
            )
            if done.returncode != code:
                sys.exit(f"the program with {library} ended with {done.returncode}:\n{done.stderr}")
        return [line.split() for line in (folder / SENT).read_text().splitlines()], done.stdout + done.stderr


def shipment(library: str) -> str:
    """Which carriers shipped the parcel."""
    return "shipped by " + " and by ".join(carrier for _, carrier in sent_by(library, "fallback", "same")[0])


def outcome(library: str, order: str) -> str:
    """What the customers got."""
    sent, printed = sent_by(library, "tickets", order)
    counts = Counter(int(ticket) for ticket, _ in sent)
    faults = {
        "never answered": sum(counts[ticket] == 0 for ticket in TICKETS),
        "answered twice": sum(counts[ticket] > 1 for ticket in TICKETS),
        "with another's answer": sum(answer != answer_to(int(ticket)) for ticket, answer in sent),
    }
    if "the run is held" in printed and not (faults["answered twice"] or faults["with another's answer"]):
        return "none answered twice, and the run stops"
    return ", ".join(f"{count} {fault}" for fault, count in faults.items() if count) or "each answered once"


def payment(library: str, change: str, option: str) -> str:
    """How often the customer was paid, and what the library said."""
    sent, printed = sent_by(library, "payment", change, option)
    paid = {0: "not paid", 1: "paid once", 2: "paid twice"}[len(sent)]
    return f"{paid}, and the run is held" if "the run is held" in printed else paid


if __name__ == "__main__":
    print("| library | continued in the same order | continued in reverse | continued after a fallback |")
    print("|---|---|---|---|")
    for name in ("Tallystick", "DBOS", "LangGraph"):
        cells = [f"{name} {version(name)}", outcome(name, "same"), outcome(name, "reversed"), shipment(name)]
        print("|", " | ".join(cells), "|", flush=True)
    print("\n| library | after a changed prompt | after a new optional parameter |")
    print("|---|---|---|")
    for name, options in {"Tallystick": ["", "identified_by"], "DBOS": [""], "LangGraph": [""]}.items():
        for option in options:
            title = f"{name} with `{option}`" if option else f"{name} {version(name)}"
            cells = [title, payment(name, "prompt", option), payment(name, "parameter", option)]
            print("|", " | ".join(cells), "|", flush=True)
