"""Loses the answer to a write that was applied."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any
from unittest.mock import patch

import pytest

from tallystick import Client, Undecided
from tallystick._connection.calls import AttemptError
from tallystick._connection.retry import Failure


async def lost_answer(client: Client, method: str, call: Awaitable[object]) -> Undecided:
    """Await a call whose request to a method, such as `Append`, is applied but not answered. Return its error."""
    once = client._calls.once

    async def losing(endpoint: Any, send: Any, request: Any, **options: Any) -> Any:
        answer = await once(endpoint, send, request, **options)
        if type(request).__name__ == f"{method}Request":
            raise AttemptError(Failure(Undecided("the answer was lost"), maybe_applied=True, stops=True))
        return answer

    with patch.object(client._calls, "once", losing), pytest.raises(Undecided) as raised:
        await call
    return raised.value
