"""Trials: the present code runs on the history of another run, without any real effect.

A trial is a first execution in memory, under the names of its original, so equal calls have equal digests. It is
confined in two places. Each call passes `TrialReplay.begin`, which makes only what it knows to be allowed. Each write
of any client passes `_connection/calls.py`, where it changes a copy or ends the trial.

- `case.py` has what a trial knows of its original, and the file of an export. `reading.py` gets that from the store.
- `original.py` finds the original's equal call, and `turns.py` gives outcomes in the original's order.
- `copies.py` has the states and the steps in memory, `execution.py` runs the code, and `outcome.py` has the result.
- `forks.py` stores a trial as a run, for `RunHandle.fork`. `testing.replay_run` and `run eval` call `run_trial`.
"""
