"""Counts the work of one run in each process. Unlike times, the counts hardly depend on the machine."""
