"""`once`: side effects in the nodes of a graph that runs without a workflow. Begin with `once.py`."""
