"""A running node: how its parts are put together, how it starts and stops, and what it reports about itself."""
