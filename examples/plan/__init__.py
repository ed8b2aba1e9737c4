"""Three agents on three nodes edit one plan through a network partition: part 2 of `make demo-cluster`."""
