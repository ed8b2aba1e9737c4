"""What the servicers of `api` share, and the tasks that run by themselves.

`replicated_log.py` takes commands, and `applier.py` applies the committed ones. The tasks expire leases, collect
payloads, apply retention policies, and clean the files after an erasure.
"""
