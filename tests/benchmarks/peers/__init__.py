"""Tallystick and etcd side by side: `python -m tests.benchmarks.peers` (or `make bench-peers`). Linux only."""
