"""A LangGraph agent that remembers a user's wishes across threads and restarts, in a store in a folder.

    python examples/integrations/langgraph_memory.py [FOLDER]

Run it twice: the second run knows the wishes of the first. The model is scripted, so no key is needed.
"""

import sys
from dataclasses import dataclass

from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.runtime import Runtime

from tallystick.integrations.langgraph import TallystickStore

WEEK_MINUTES = 7 * 24 * 60


@dataclass
class Context:
    user: str


def model(state: MessagesState, runtime: Runtime[Context]) -> dict:
    """Store a message that begins with "Remember", and answer any other from the stored ones."""
    wishes = ("users", runtime.context.user, "wishes")
    text = state["messages"][-1].content
    if text.startswith("Remember "):
        topic, _, wish = text.removeprefix("Remember ").partition(": ")
        runtime.store.put(wishes, topic, {"topic": topic, "wish": wish})
        return {"messages": [AIMessage("Noted.")]}
    known = [item.value["wish"] for item in runtime.store.search(wishes, filter={"topic": "seat"})]
    return {"messages": [AIMessage(f"Booked: {known[0]}." if known else "Which seat would you like?")]}


def main(folder: str) -> None:
    builder = StateGraph(MessagesState, context_schema=Context).add_node(model).add_edge(START, "model")
    with TallystickStore(folder, ttl={"default_ttl": WEEK_MINUTES}) as store:  # a wish ends a week after its last use
        store.start_ttl_sweeper()
        graph = builder.compile(store=store)
        for user, text in [
            ("u1", "Book a seat."),
            ("u1", "Remember seat: by the window"),
            ("u1", "Book a seat."),
            ("u2", "Book a seat."),
        ]:
            state = graph.invoke({"messages": [("user", text)]}, context=Context(user))
            print(f"{user}: {text} -> {state['messages'][-1].content}")


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "./agents")
