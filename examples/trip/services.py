"""Fake services of an airline, a hotel and a bank. Like real ones, they recognize a repeated call by its key."""

import asyncio
from collections.abc import Awaitable, Callable


class Service:
    """Takes bookings.

    Attributes:
        booked: the trip of each booking.
        during_next_call: awaited once, after a booking is made and before it is answered: the worst time for a fault.
    """

    def __init__(self, name: str, *, delay_s: float, knows_keys: bool) -> None:
        self.booked: list[str] = []
        self.during_next_call: Callable[[], Awaitable[object]] | None = None
        self._name = name
        self._delay_s = delay_s
        self._knows_keys = knows_keys
        self._confirmations: dict[str, str] = {}

    async def book(self, trip: str, key: str) -> str:
        """Return the confirmation of a new booking, or of the earlier one with this key."""
        if key not in self._confirmations or not self._knows_keys:
            self.booked.append(trip)
            self._confirmations[key] = f"{self._name}-{len(self.booked)}"
        fault, self.during_next_call = self.during_next_call, None
        if fault is not None:
            await fault()
        await asyncio.sleep(self._delay_s)
        return self._confirmations[key]


class Services:
    """The three services of a trip."""

    def __init__(self) -> None:
        self.reset()

    def reset(self, *, delay_s: float = 0.0, knows_keys: bool = True) -> None:
        """Forget all bookings. Each service answers after `delay_s`, and ignores keys unless `knows_keys` is set."""
        self.flight = Service("flight", delay_s=delay_s, knows_keys=knows_keys)
        self.hotel = Service("hotel", delay_s=delay_s, knows_keys=knows_keys)
        self.payment = Service("payment", delay_s=delay_s, knows_keys=knows_keys)

    def counts(self) -> dict[str, int]:
        """Return the number of bookings at each service."""
        return {name: len(service.booked) for name, service in vars(self).items()}


services = Services()
