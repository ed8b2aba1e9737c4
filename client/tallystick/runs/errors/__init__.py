"""The errors of steps: which are transient, and how they are stored and rebuilt for a replay."""
