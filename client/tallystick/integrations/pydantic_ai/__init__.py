"""Durable agents and a conversation store for Pydantic AI. Needs the extra `pydantic-ai`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tallystick.integrations._versions import is_at_least, requires

with requires("pydantic-ai", {"pydantic-ai-slim": ("2.77.0", "2.86.0")}):
    from tallystick.integrations.pydantic_ai._store import TallystickConversationStore

__all__ = ["TallystickConversationStore"]
if is_at_least("pydantic-ai-slim", "2.82.0"):
    __all__ += ["TallystickDurability"]

if TYPE_CHECKING:
    from tallystick.integrations.pydantic_ai._durability import TallystickDurability as TallystickDurability
else:

    def __getattr__(name: str) -> object:
        """Import the adapter only when it is used, since it needs a newer Pydantic AI than the store."""
        if name != "TallystickDurability":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        try:
            with requires("pydantic-ai", {"pydantic-ai-slim": ("2.82.0", "2.86.0")}):
                from tallystick.integrations.pydantic_ai._durability import TallystickDurability
        except ImportError as error:
            raise ImportError(f"{name} needs Pydantic AI 2.82: pip install 'pydantic-ai-slim==2.82.*'") from error
        return TallystickDurability
