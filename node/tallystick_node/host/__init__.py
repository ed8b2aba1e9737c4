"""The machine below a node: the protocol for its clocks, disk and network, and its operating system."""
