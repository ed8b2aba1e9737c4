"""Workload and checks of each feature."""
