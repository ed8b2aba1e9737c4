"""A paused agent loses its lease, and an offline agent reconciles its writes: part 3 of `make demo-cluster`."""
