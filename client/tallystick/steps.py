"""Steps, which are side effects that happen once, and turns, the units of an agent's work.

This module has the public names. Their code is in `tallystick.runs`.

Example:
    from tallystick.steps import Happened

    async def did_it_send(step):
        message = await mail.find(step.effect_key)
        return Happened(message.id) if message else None

    await agent.step("mail", send_mail, "you@example.org", on_ambiguous=did_it_send)
"""

from tallystick.runs.agent_step import OnAmbiguous, OnFailed
from tallystick.runs.step_values import Happened, Step, StepError, StepStatus
from tallystick.runs.steps import BegunStep, StepOperations, Steps
from tallystick.runs.turn import OnOpen, Turn

__all__ = [
    "BegunStep",
    "Happened",
    "OnAmbiguous",
    "OnFailed",
    "OnOpen",
    "Step",
    "StepError",
    "StepOperations",
    "StepStatus",
    "Steps",
    "Turn",
]
