"""The agent with Tallystick."""

import sys

import tallystick
from tests.bench.libraries.world import (
    TICKETS,
    ask_model,
    confirm,
    in_order,
    send_answer,
    ship_by_express,
    ship_by_post,
)

draft, send = tallystick.step(ask_model), tallystick.step(send_answer)
express, post, confirmed = map(tallystick.step(attempts=1), (ship_by_express, ship_by_post, confirm))


def support(agent, tickets):
    for ticket in in_order(tickets):
        send(ticket, draft(ticket))


def ship(agent, tickets):
    try:
        express()
    except ConnectionError:
        post()
    confirmed()


with tallystick.sync.connect("./agents", timeout_s=60) as client:
    client.agent("support").run(ship if "fallback" in sys.argv else support, TICKETS)
