"""The state machine of the replicated log: deterministic, without clock or I/O.

`state_machine.py` lists all commands, events and tables. Each feature has a module with its commands, their checks and
their decisions. They share `checks.py`, `idempotency.py` and `types.py`.
"""
