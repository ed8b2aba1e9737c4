"""The agent with Tallystick."""

import sys

import tallystick
from tests.benchmarks.libraries.world import (
    TICKETS,
    ask_model,
    confirm,
    in_order,
    pay,
    prompt,
    send_answer,
    ship_by_express,
    ship_by_post,
    write_note,
)

draft, send = tallystick.step(ask_model), tallystick.step(send_answer)
express, post, confirmed = map(tallystick.step(attempts=1), (ship_by_express, ship_by_post, confirm))
note = tallystick.model_call(write_note, identified_by=() if "identified_by" in sys.argv else None)
paid = tallystick.step(pay)


def support(agent, tickets):
    for ticket in in_order(tickets):
        send(ticket, draft(ticket))


def ship(agent, tickets):
    try:
        express()
    except ConnectionError:
        post()
    confirmed()


@tallystick.workflow
def refund(agent, tickets):
    paid(1, note(prompt()))
    confirmed()


program = {"tickets": support, "fallback": ship, "payment": refund}[sys.argv[1]]
with tallystick.sync.connect("./agents", timeout_s=60) as client:
    try:
        client.agent("support").run(program, TICKETS)
    except tallystick.Conflict as error:
        if "new_call" not in error.metadata:
            raise
        print("the run is held")
