"""Task stores for servers of the A2A protocol. Needs the extra `a2a`.

Example:
    tasks = TallystickVersionedTaskStore("./agents")
    handler = DefaultRequestHandler(executor, tasks, card, event_stream=tasks.event_stream)
"""

from tallystick.integrations._versions import requires

with requires("a2a", {"a2a-sdk": ("1.4.1", "1.4.1")}):
    from tallystick.integrations.a2a._stores import TallystickTaskStore, TallystickVersionedTaskStore

__all__ = ["TallystickTaskStore", "TallystickVersionedTaskStore"]
