"""An agent that books a flight and a hotel, and pays. Started again, it continues, and books nothing twice."""

import asyncio
from typing import Any, Final

import tallystick
from examples.trip.services import Services

ATTEMPTS: Final = 100


async def book_trip(
    client: tallystick.Client, services: Services, trip: str, *, pause_s: float = 0.5, ttl_s: float = 5.0
) -> None:
    """Book a trip, and keep its confirmations in the state of the agent of that name."""

    @tallystick.step(name="book", once_per="part")
    async def book(part: str, state: dict[str, Any], *, effect_key: str) -> None:
        state[part] = await getattr(services, part).book(trip, key=effect_key)

    async def book_all(_agent: tallystick.Agent) -> None:
        for part in ("flight", "hotel", "payment"):
            await book(part)

    for _ in range(ATTEMPTS):
        try:
            return await client.agent(trip).run(book_all, ttl_s=ttl_s)
        except (tallystick.Unavailable, tallystick.Undecided, tallystick.StaleOwner):
            await asyncio.sleep(pause_s)  # the next run continues this one
    raise TimeoutError(f"{trip} is not booked after {ATTEMPTS} attempts")
