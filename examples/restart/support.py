import time

import tallystick

TICKETS = ["Where is my parcel?", "Please cancel.", "Is it in stock?", "I need an invoice."]


@tallystick.model_call
def draft(text):
    print(f"drafting an answer to '{text}'")
    time.sleep(1)  # Ask a model here.
    return "We are on it."


@tallystick.step
def send(ticket, answer, *, effect_key):
    print(f"sent to ticket {ticket}: {answer} (key {effect_key})")  # Call your service here, with this key.


@tallystick.workflow
def support(agent, tickets):
    for ticket, text in enumerate(tickets, start=1):
        send(ticket, draft(text))


with tallystick.sync.connect("./agents") as client:
    client.agent("support").run(support, TICKETS)
