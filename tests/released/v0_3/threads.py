"""LangGraph threads in a store in a folder. Each was interrupted after an effect of `once`."""

import operator
from pathlib import Path
from typing import Annotated, TypedDict

from checking import WITHIN_S, Findings, connect, contents, equal

DURABILITIES = ("async", "sync")


class Log(TypedDict):
    log: Annotated[list, operator.add]


def graphs(client, ran: list):
    """Return the saver, a graph of async nodes and a graph of plain ones."""
    from langgraph.graph import START, StateGraph
    from langgraph.types import interrupt

    from tallystick.integrations.langgraph import TallystickSaver, aonce, once

    def charge(invoice, amount):
        ran.append(f"charge {invoice['id']}")
        return f"receipt for {amount}"

    def quote(state):
        ran.append("quote")
        return {"log": ["quoted"]}

    def beside(state):
        ran.append("beside")
        return {"log": ["beside"]}

    async def pay_async(state):
        receipts = [await aonce("charge", charge, {"id": 7}, 30), await aonce("note", lambda: ran.append("note"))]
        answer = interrupt("Send the receipt?")
        return {"log": [[*receipts, answer, await aonce("tip", charge, {"id": 8}, 5)]]}

    def pay(state):
        receipts = [once("charge", charge, {"id": 7}, 30), once("note", lambda: ran.append("note"))]
        answer = interrupt("Send the receipt?")
        return {"log": [[*receipts, answer, once("tip", charge, {"id": 8}, 5)]]}

    def graph(node):
        builder = StateGraph(Log).add_node("quote", quote).add_node("pay", node).add_node("beside", beside)
        return builder.add_edge(START, "quote").add_edge("quote", "pay").add_edge("quote", "beside").compile(checkpointer=saver)

    saver = TallystickSaver(client)
    return saver, {"async": graph(pay_async), "plain": graph(pay)}


def threads(by_kind: dict):
    for kind, graph in by_kind.items():
        for durability in DURABILITIES:
            yield graph, {"configurable": {"thread_id": f"{kind}-{durability}"}}, durability


async def write(folder: Path) -> None:
    ran: list[str] = []
    async with connect(folder / "store") as client:
        for graph, config, durability in threads(graphs(client, ran)[1]):
            await graph.ainvoke({"log": []}, config, durability=durability)
            equal(sorted(ran), ["beside", "charge 7", "note", "quote"])
            ran.clear()


async def use(folder: Path, found: Findings) -> None:
    ran: list[str] = []
    async with connect(folder / "store") as client:
        found.see("langgraph: the contents", await contents(client))
        saver, by_kind = graphs(client, ran)
        for graph, config, durability in threads(by_kind):
            name = config["configurable"]["thread_id"]
            history = [[each.values, each.next, each.metadata, [one.value for one in each.interrupts]] async for each in graph.aget_state_history(config)]
            found.see(f"langgraph: the history of {name}", history)
            (asked,) = (await graph.aget_state(config)).interrupts
            await client.answer(asked.id, "yes")
            command = await saver.await_for_answers(config, timeout_s=WITHIN_S)
            state = await saver.aresume(graph, command, config, durability=durability)
            equal(state["log"], ["quoted", "beside", ["receipt for 30", None, "yes", "receipt for 5"]])
            equal(ran, ["charge 8"])  # Neither the earlier effects nor the finished nodes ran again.
            ran.clear()
        equal([each async for each in client.questions()], [])
