"""Workflows: runs that the store knows, so that workers restart, wake and cancel them.

`decorator.py` names a function, `store.py` starts runs and sends messages, and `handle.py` follows one run. `worker.py`
claims runs. Each gets an `Execution`, which uses the steps of `tallystick.runs` and the agent of `workflow_agent.py`.
"""
