"""Workflows under faults. The simulation and the chaos test share all of it but the last two.

| file | purpose |
|---|---|
| `jobs` | the workflows, which report what each execution sees |
| `users` | clients that start, cancel and retry runs, read their output, send messages and answer questions |
| `checks` | the guarantees, from what both have recorded |
| `teams` | teams that edit a plan, claim its tasks and wait for changes, and their checks |
| `pauses` | runs whose pauses between attempts are stored, and their check |
| `workers` | simulated workers that are killed, paused, cut off and stopped |
"""
