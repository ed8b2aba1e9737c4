"""LangGraph's checkpoints and its store in Tallystick: `builder.compile(checkpointer=TallystickSaver("./agents"))`."""

from tallystick.integrations._versions import requires

with requires("langgraph", {"langgraph": ("1.2.0", "1.3.4"), "langgraph-checkpoint": ("4.1.0", "4.4.1")}):
    pass

__all__: list[str] = []
