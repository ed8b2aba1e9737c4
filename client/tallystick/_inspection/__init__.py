"""All code that reads frames, bytecode, closure cells or asyncio's internals. `make lint` forbids that elsewhere.

A new release of Python may change what `tasks.py` and `handlers.py` read, so use them only if `assumptions.hold()`.
"""
