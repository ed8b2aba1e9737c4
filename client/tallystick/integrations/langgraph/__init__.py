"""LangGraph's checkpoints and its store in Tallystick: `builder.compile(checkpointer=TallystickSaver("./agents"))`.

`saver/` has the checkpointer, `store/` the store, `effects/` has `once`, and `adapter/` has `run_graph`. `copying.py`
copies data from other savers and stores.
"""

from tallystick.integrations._versions import requires

with requires("langgraph", {"langgraph": ("1.2.0", "1.3.7"), "langgraph-checkpoint": ("4.1.0", "4.4.3")}):
    from tallystick.integrations.langgraph.adapter.run_graph import run_graph
    from tallystick.integrations.langgraph.copying import (
        ItemsCopied,
        ThreadCopied,
        acopy_items,
        acopy_threads,
        alist_threads,
        copy_items,
        copy_threads,
        list_threads,
    )
    from tallystick.integrations.langgraph.effects.once import aonce, once
    from tallystick.integrations.langgraph.saver.saver import TallystickSaver
    from tallystick.integrations.langgraph.store.store import TallystickStore

__all__ = [
    "ItemsCopied",
    "TallystickSaver",
    "TallystickStore",
    "ThreadCopied",
    "acopy_items",
    "acopy_threads",
    "alist_threads",
    "aonce",
    "copy_items",
    "copy_threads",
    "list_threads",
    "once",
    "run_graph",
]
