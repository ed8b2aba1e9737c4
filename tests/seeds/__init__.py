"""Simulated clusters under load and faults: the workload of each seed, and the checks at its end."""
