"""Raft consensus: replicates byte strings in the same order to all nodes, without knowing their meaning.

A write goes through `runner.py` (the event loop), `replica.py` (one member, without I/O), `raft.py` (the rules of Raft,
on top of `pysyncobj_patches.py`) and `log.py` (the journal).
"""
