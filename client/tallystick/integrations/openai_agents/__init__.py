"""Durable agents and sessions for the OpenAI Agents SDK. Needs the extra `openai-agents`."""

from __future__ import annotations

from tallystick.integrations._versions import requires

with requires("openai-agents", {"openai-agents": ("0.25.0", "0.33.1")}):
    from tallystick.integrations.openai_agents._runner import run_agent, run_agent_streamed
    from tallystick.integrations.openai_agents._sessions import TallystickSession, TallystickSessions

__all__ = ["TallystickSession", "TallystickSessions", "run_agent", "run_agent_streamed"]
