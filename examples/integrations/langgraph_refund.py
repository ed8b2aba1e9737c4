"""A LangGraph agent that asks a person before it pays, and continues in another process.

    python examples/integrations/langgraph_refund.py        # runs until its question, and ends
    python examples/integrations/langgraph_refund.py yes    # answers, and continues where it was

The thread is in the folder `./refunds`; `tallystick questions -e ./refunds` lists the question too. The model is
scripted, so no key is needed.
"""

import sys
from typing import Any

from langchain_core.language_models import FakeListChatModel
from langchain_core.messages import HumanMessage
from langchain_core.runnables import RunnableConfig
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

import tallystick.sync
from tallystick.integrations.langgraph import TallystickSaver, once

FOLDER = "./refunds"


def bank(action: str, amount: int) -> str:
    """Stand in for a call that must not be repeated."""
    print(action, amount)
    return f"{action}-17"


def refund(state: MessagesState) -> dict[str, Any]:
    """Reserve the money, ask, and pay. LangGraph runs this node again from its start after the answer."""
    once("reserve", bank, "reserved", 30)
    if interrupt("Refund 30 for order 17?") is not True:
        once("release", bank, "released", 30)
        return {"messages": [("ai", "The refund was declined.")]}
    once("refund", bank, "refunded", 30)
    model = FakeListChatModel(responses=["The refund for order 17 is on its way."])
    return {"messages": [model.invoke(state["messages"])]}


def main() -> None:
    """Start the thread, or answer its question and continue it."""
    config: RunnableConfig = {"configurable": {"thread_id": "order-17"}}
    with TallystickSaver(FOLDER) as saver, tallystick.sync.connect(FOLDER) as client:
        graph = StateGraph(MessagesState).add_node(refund).add_edge(START, "refund").compile(checkpointer=saver)
        if not graph.get_state(config).next:
            graph.invoke({"messages": [HumanMessage("Order 17 arrived broken.")]}, config)
        for question in client.questions():
            if len(sys.argv) == 1:
                print("question:", question.value, "\nrun this program again with yes or no")
                return
            client.answer(question, sys.argv[1] == "yes")
        last = saver.resume(graph, saver.wait_for_answers(config), config)["messages"][-1]
        print(f"{last.type}: {last.content}")


if __name__ == "__main__":
    main()
