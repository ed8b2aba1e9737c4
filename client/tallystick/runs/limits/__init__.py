"""The permits that steps and blocks take from a `Limit`.

Read `permits.py` first. `step_limit` and `limit_block` ask it for permits. The other modules keep a call that waits for
a permit from occupying something that the permit's holder needs: a thread, the state, or a place in the worker.
"""
