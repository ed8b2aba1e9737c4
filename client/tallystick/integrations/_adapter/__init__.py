"""What the adapters share that make the loop of a framework's agent durable. `loop.py` is the place to start."""
