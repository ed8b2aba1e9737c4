"""Requests about a whole cluster or namespace: its members, the status of its nodes, backups, and listings."""
