"""Sessions of Google's Agent Development Kit. Needs the extra `google-adk`.

Example:
    runner = Runner(agent=agent, app_name="shop", session_service=TallystickSessionService("./agents"))
"""

from tallystick.integrations._versions import requires

with requires("google-adk", {"google-adk": ("2.7.0", "2.18.0")}):
    from tallystick.integrations.google_adk._service import TallystickSessionService

__all__ = ["TallystickSessionService"]
