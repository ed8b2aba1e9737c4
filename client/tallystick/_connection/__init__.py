"""Calls to nodes: connections, retries, deadlines and cancellation."""
