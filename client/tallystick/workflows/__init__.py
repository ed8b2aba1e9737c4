"""Workflows: runs that the store knows, so that workers restart, wake and cancel them.

`decorator.py` names a function, `store.py` starts runs and sends messages, and `handle.py` follows one run. `worker.py`
claims runs. `execution.py` executes each, with the steps of `tallystick.runs`, `agents/workflow_agent.py`, and:

    arguments.py         reads the stored arguments
    code.py              runs the function, and asks `tallystick._inspection` what its tasks do
    loop_hooks.py        learns of the tasks and threads that async code starts
    control.py           adds the parts below to the path of a call, which is in `runs/replay.py`
    call_order.py        notices equal calls of parallel tasks, which a replay could swap
    waits.py             sleeps, and waits for messages, answers and other runs
    cut_waits.py         ends the waits and questions of a durable agent's turn that is cut off
    delays.py            waits for the next attempt at a step, or for a worker with newer code
    suspension.py        gives up the worker when the code only waits
    cancellation.py      delivers a cancel at the same place in every execution
    failed_cleanups.py   waits for cancelled tasks, and warns of the errors of their cleanups
    skipped_cleanups.py  warns where a cancel or an error may have skipped a cleanup
    ending.py            lets the attempts in progress finish when the function has ended
    chains.py            leaves the function for its successor
    last_use.py          finds the moment from which an ended run can be freed
    hold.py              holds a run whose code differs from its history
    saves.py             finds a stored `save` after an upcaster has changed the state
    overwrites.py        notices when a run overwrites what it hasn't read
    retry.py             stores with a run's error what its retry has to repeat
    uncounted_calls.py   warns when a budget or limit misses the calls of a framework's model
    restores.py          warns when a run from a backup reaches a new effect
    failed_children.py   retries the children whose errors had ended the run
    step_output.py       withdraws the text of attempts that have failed
    output.py            stores what `emit.py` gets

`check.py` replays open runs before a deploy. `values.py` and `current_run.py` have what programs learn about runs.
`tagging.py` has the tags and the priority that a start gives to its run.
"""
