"""The result of a simulated fault, which may be awaited like that of a real one."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, Final


class Done:
    """Awaitable of something that has happened already. Awaiting it is optional, and lets no other task run."""

    def __await__(self) -> Generator[Any, None, None]:
        yield from ()


DONE: Final = Done()
