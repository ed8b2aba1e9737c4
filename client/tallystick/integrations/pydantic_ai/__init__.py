"""A conversation store for Pydantic AI. Needs the extra `pydantic-ai`."""

from __future__ import annotations

from tallystick.integrations._versions import requires

with requires("pydantic-ai", {"pydantic-ai-slim": ("2.77.0", "2.82.0")}):
    from tallystick.integrations.pydantic_ai._store import TallystickConversationStore

__all__ = ["TallystickConversationStore"]
