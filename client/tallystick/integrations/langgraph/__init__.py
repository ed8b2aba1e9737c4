"""LangGraph's checkpoints and its store in Tallystick: `builder.compile(checkpointer=TallystickSaver("./agents"))`.

`saver.py` has the checkpointer, and `store.py` the store, with its parts in `store_*.py`. `copying.py` copies data from
other savers and stores, and `effects.py` has `once`, whose steps `effect_calls.py` chooses and whose repeats
`nested_effects.py` notices. `graph_turn.py` has `run_graph`, `graph_tasks.py` follows its tasks, and
`graph_journal.py` applies the rule of replay to them. The other modules are the parts of the checkpointer.
"""

from tallystick.integrations._versions import requires

with requires("langgraph", {"langgraph": ("1.2.0", "1.3.7"), "langgraph-checkpoint": ("4.1.0", "4.4.3")}):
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
    from tallystick.integrations.langgraph.effects import aonce, once
    from tallystick.integrations.langgraph.graph_turn import run_graph
    from tallystick.integrations.langgraph.saver import TallystickSaver
    from tallystick.integrations.langgraph.store import TallystickStore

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
