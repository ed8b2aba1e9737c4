"""The services that clients call. They receive and group calls, check rights, and convert messages for `services`."""
