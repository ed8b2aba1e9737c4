"""The tickets, the model and the mail service of all three programs. Their arguments say what happens in this start."""

import os
import signal
import sys
import time
from pathlib import Path

TICKETS = list(range(1, 21))
KILLED_AFTER = 7
SENT = Path("sent")


def in_order(tickets: list[int]) -> list[int]:
    """Stands for the change in the next version of a program."""
    return tickets[::-1] if "reversed" in sys.argv else tickets


def answer_to(ticket: int) -> str:
    return f"answer-{ticket}"


def ask_model(ticket: int) -> str:
    if "killed" in sys.argv and ticket > KILLED_AFTER:
        time.sleep(1)  # a library may store results in the background
        os.kill(os.getpid(), signal.SIGKILL)
    return answer_to(ticket)


def send_answer(ticket: int, answer: str) -> None:
    with SENT.open("a") as file:
        print(ticket, answer, file=file)


def ship_by_express() -> None:
    """The first choice, which fails only before the kill."""
    if "killed" in sys.argv:
        raise ConnectionError("no van is free")
    send_answer(0, "express")


def ship_by_post() -> None:
    send_answer(0, "post")


def confirm() -> None:
    """The step after the shipment, in which the first start is killed."""
    ask_model(KILLED_AFTER + 1)


def prompt() -> str:
    """The next version of the program may have one more word in it."""
    return "Write a short note" if "prompt" in sys.argv else "Write a note"


def write_note(prompt: str) -> str:
    """The model words its note differently for each prompt."""
    return f"note-{len(prompt)}"


if "parameter" in sys.argv:

    def pay(order: int, note: str, currency: str = "EUR", *, effect_key: str = "") -> None:
        send_answer(order, note)

else:

    def pay(order: int, note: str, *, effect_key: str = "") -> None:
        send_answer(order, note)
