"""`run_graph`: a turn of a graph in a workflow. Read `run_graph.py`, `lifecycle.py`, `tasks.py` and `journal.py`."""
