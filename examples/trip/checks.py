"""The promise of the agent, which every test checks."""

import tallystick
from examples.trip.services import services


async def assert_booked_once(client: tallystick.Client, trip: str) -> None:
    """Check that each service has one booking, and that the agent has its confirmation."""
    assert services.counts() == {"flight": 1, "hotel": 1, "payment": 1}, f"bookings: {services.counts()}"
    state = (await client.agent(trip).read()).state
    assert state == {"flight": "flight-1", "hotel": "hotel-1", "payment": "payment-1"}, f"state: {state}"
