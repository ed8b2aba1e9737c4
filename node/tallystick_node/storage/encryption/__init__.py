"""Encryption at rest. A master key wraps the data keys in a node's keyring; each file's key is derived from one."""
