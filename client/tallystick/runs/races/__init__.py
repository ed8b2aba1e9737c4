"""Races between coroutines, which have the same winner in every execution of a run. Begin with `first.py`."""
