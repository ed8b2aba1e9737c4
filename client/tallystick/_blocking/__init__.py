"""The machinery of the blocking client (`tallystick.sync`): its thread with an event loop, and calls across threads."""
