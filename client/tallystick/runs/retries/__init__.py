"""What a run remembers about failed calls, and which calls a retry makes again.

Read `failed_calls.py` first. `failures` decides which failures a retry forgets. The other modules keep the new calls of
a retry from getting the outcomes of other work. `effect_keys` gives code that repeats a failed effect the same key,
and `step_writes` keeps an attempt from repeating a write. `from_call` makes a call again that has not failed.
"""
