"""A `SessionStore` for the Claude Agent SDK: `ClaudeAgentOptions(session_store=TallystickSessionStore("./agents"))`."""

from __future__ import annotations

from tallystick.integrations._versions import requires

with requires("claude-agent-sdk", {"claude-agent-sdk": ("0.1.81", "0.2.207")}):
    from tallystick.integrations.claude_agent_sdk._store import TallystickSessionStore

__all__ = ["TallystickSessionStore"]
