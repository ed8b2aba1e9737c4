"""What the features of one client share, on top of the transport in `_connection`."""
