"""The agent with DBOS. Its application version is fixed, so that the next program continues the workflow."""

import sys

from dbos import DBOS, SetWorkflowID

from tests.bench.libraries.world import (
    TICKETS,
    ask_model,
    confirm,
    in_order,
    send_answer,
    ship_by_express,
    ship_by_post,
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


DBOS.launch()
with SetWorkflowID("support"):
    DBOS.start_workflow(ship if "fallback" in sys.argv else support, TICKETS).get_result()
DBOS.destroy()
