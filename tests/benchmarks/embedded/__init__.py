"""A store in a folder beside DBOS on SQLite and LangGraph's `SqliteSaver`: `python -m tests.benchmarks.embedded`."""
