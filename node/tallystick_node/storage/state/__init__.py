"""The state database (SQLite). Each feature has a module with its tables, rows, queries and verification.

`database.py` applies entries, `tables.py` is what the core changes, and `queries.py` is what reads use.
"""
