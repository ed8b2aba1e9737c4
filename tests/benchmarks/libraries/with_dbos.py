"""The agent with DBOS. Its application version is fixed, so that the next program continues the workflow."""

import sys

from dbos import DBOS, SetWorkflowID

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

DBOS(
    config={
        "name": "support",
        "system_database_url": "sqlite:///agents.db",
        "application_version": "1",
        "enable_otlp": False,
    }
)
draft, send = DBOS.step()(ask_model), DBOS.step()(send_answer)
express, post, confirmed = map(DBOS.step(), (ship_by_express, ship_by_post, confirm))
note, paid = map(DBOS.step(), (write_note, pay))


@DBOS.workflow()
def support(tickets):
    for ticket in in_order(tickets):
        send(ticket, draft(ticket))


@DBOS.workflow()
def ship(tickets):
    try:
        express()
    except ConnectionError:
        post()
    confirmed()


@DBOS.workflow()
def refund(tickets):
    paid(1, note(prompt()))
    confirmed()


program = {"tickets": support, "fallback": ship, "payment": refund}[sys.argv[1]]
DBOS.launch()
with SetWorkflowID("support"):
    DBOS.start_workflow(program, TICKETS).get_result()
DBOS.destroy()
