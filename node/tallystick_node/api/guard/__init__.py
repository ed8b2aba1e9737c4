"""The guard that each gRPC call passes before its method runs: `rights` says what it needs, `handlers` checks that."""
