"""The Raft log on disk. `journal.py` keeps it in files (`segment.py`) of records, and `recovery.py` reads it back."""
