"""What Tallystick costs, beside what the machine allows: `python -m tests.benchmarks` (or `make bench`). Linux only."""
