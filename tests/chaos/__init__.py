"""Chaos test: real processes are killed, paused and partitioned at random under load, and every response is checked.

    make chaos MINUTES=30

| file | purpose |
|---|---|
| `run` | combines cluster, load, faults and checkers |
| `workload`, `generations` | clients that append, compare-and-set and read; sets of keys, used and checked in turn |
| `watcher` | one watch over all keys |
| `workflows`, `worker_process` | runs of workflows, on workers that are killed, paused and stopped |
| `nemesis`, `connected` | seeded faults; whether a majority is connected |
| `progress` | the longest time without an acknowledgement while a majority was connected |
| `judge`, `log_model` | runs the checkers of `tallystick.testing` on retired keys; the model of a log |
| `report` | results as text, Markdown and JSON |

The seed determines the faults and the load, but not how they interleave.
"""
