"""The machine below a node: the protocol for its clocks, disk and network, its ports, and its operating system."""
