"""Workflows: runs that the store knows, which any worker can claim under the lease of their agent.

`records.py` has what is stored. `runs.py` decides when a run is due and who executes it. `output.py`, `inbox.py` and
`schedules.py` add what a run emits, the messages that it takes, and the runs that start by the clock.

`runs.py` builds on `queues.py` (which run is ready), `cancels.py`, `lineage.py` (the ancestors of a run), `suspects.py`
(runs that may kill workers) and `references.py` (payloads).
"""
