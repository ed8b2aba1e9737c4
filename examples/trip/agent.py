"""An agent that books a flight and a hotel, and pays. Started again, it continues, and books nothing twice."""

import asyncio
from typing import Any, Final

import tallystick
from examples.trip.services import services

ATTEMPTS: Final = 100


@tallystick.step(name="book", once_per="part")
async def book(part: str, trip: str, state: dict[str, Any], *, effect_key: str) -> None:
    """Book one part of a trip, and keep its confirmation in the agent's state."""
    state[part] = await getattr(services, part).book(trip, key=effect_key)


@tallystick.workflow(max_recoveries=ATTEMPTS)
async def book_all(agent: tallystick.Agent) -> None:
    """Book the trip that the agent is named after."""
    for part in ("flight", "hotel", "payment"):
        await book(part, agent.name)


async def book_trip(client: tallystick.Client, trip: str, *, pause_s: float = 0.5, ttl_s: float = 5.0) -> None:
    """Execute the workflow in this process, and try again if the store fails."""
    for _ in range(ATTEMPTS):
        try:
            return await client.agent(trip).run(book_all, ttl_s=ttl_s)
        except tallystick.Unavailable, tallystick.Undecided:
            await asyncio.sleep(pause_s)  # The next call continues the run if it is still open.
    raise TimeoutError(f"{trip} is not booked after {ATTEMPTS} attempts")
