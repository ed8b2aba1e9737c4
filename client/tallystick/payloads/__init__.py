"""Payloads, `client.payloads`: large values, split into chunks that are stored once in each namespace."""
