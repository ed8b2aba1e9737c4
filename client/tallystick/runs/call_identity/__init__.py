"""How a call gets its stored name, and how a replay finds that call again. Begin with `identity.py`."""
