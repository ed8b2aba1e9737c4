"""A few hundred mixed runs with their workers, for the pictures of the console."""

import contextlib
import logging
import threading
from datetime import timedelta

import tallystick

finished = threading.Event()


class RateLimitError(Exception):
    pass


@tallystick.workflow
def answer_ticket(agent, number):
    tallystick.usage(tokens=4100 + 7 * number, dollars=0.031)
    if number % 7 == 0:
        raise RateLimitError(f"too many requests, try again in {number % 40 + 2} s")
    if number % 50 == 1:
        raise KeyError("customer_id")


@tallystick.workflow
def refund(agent, number):
    tallystick.usage(tokens=1900 + number, dollars=0.012)
    if number % 5 == 0:
        raise TimeoutError(f"the bank did not confirm payment {5500 + number}")
    if number % 29 == 0:
        agent.ask(f"Refund {10 * number} EUR for order {5500 + number}?")


@tallystick.workflow
def research(agent):
    tallystick.usage(tokens=88_400, dollars=0.74)
    finished.wait()


@contextlib.contextmanager
def running(client):
    """Start the runs with a blocking client, and keep their workers alive within the block."""
    logging.getLogger("tallystick").setLevel(logging.CRITICAL)  # The failures are intended.
    with client.worker(answer_ticket, refund, concurrency=16), client.worker(research, concurrency=4):
        try:
            for number in range(40):
                client.agent(f"topic/{number}").start(research)
            for number in range(6):
                client.agent(f"invoice/{number}").start("send_invoice")
                client.agent(f"reminder/{number}").start("remind", at=timedelta(days=7))
            client.agent("reporter").schedule("morning", "report", cron="0 7 * * *")
            for number in range(1, 221):
                last = client.agent(f"ticket/{number}").start(answer_ticket, number)
                if number > 160:
                    client.agent(f"order/{5340 + number}").start(refund, number - 160)
            last.result()
            yield
        finally:
            finished.set()
