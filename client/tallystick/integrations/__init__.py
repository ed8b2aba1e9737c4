"""Stores for agent frameworks. Each module needs the extra of its name: `pip install '.[langgraph]'` in a clone.

Each store takes the same first argument as `tallystick.connect` (a folder or addresses), or a client.
"""
