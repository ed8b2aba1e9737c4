"""Workflows: runs that the store knows, which any worker can claim under the lease of their agent.

`records.py` has what is stored. `runs.py` decides when a run is due and who executes it. `output.py`, `inbox.py` and
`schedules.py` add what a run emits, the messages that it takes, and the runs that start by the clock.
"""
