"""The agent with LangGraph's functional API and its SQLite checkpointer."""

import sys

from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.func import entrypoint, task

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

draft, send = task(ask_model), task(send_answer)
express, post, confirmed = map(task, (ship_by_express, ship_by_post, confirm))
note, paid = map(task, (write_note, pay))

with SqliteSaver.from_conn_string("agents.db") as saver:

    @entrypoint(checkpointer=saver)
    def support(tickets):
        for ticket in in_order(tickets):
            send(ticket, draft(ticket).result()).result()

    @entrypoint(checkpointer=saver)
    def ship(tickets):
        try:
            express().result()
        except ConnectionError:
            post().result()
        confirmed().result()

    @entrypoint(checkpointer=saver)
    def refund(tickets):
        paid(1, note(prompt()).result()).result()
        confirmed().result()

    program = {"tickets": support, "fallback": ship, "payment": refund}[sys.argv[1]]
    config = {"configurable": {"thread_id": "support"}}
    program.invoke(None if saver.get(config) else TICKETS, config, durability="sync")
