"""`run_graph`: a turn of a graph in a workflow. Begin with `run_graph.py`, then read `tasks.py` and `journal.py`."""
