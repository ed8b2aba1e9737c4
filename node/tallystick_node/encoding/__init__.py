"""Commands and mutations as bytes of the replicated log, and the fingerprints by which retries are recognized."""
