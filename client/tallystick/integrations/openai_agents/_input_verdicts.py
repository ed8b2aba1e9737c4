"""Lets tools and their approvals wait for the input guardrails that the SDK runs beside the first model call.

In a replay, the model's stored reply comes at once, so a tool would otherwise act on input that is about to be blocked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from agents import InputGuardrailResult, InputGuardrailTripwireTriggered, UserError

from tallystick.runs.retries.failures import cancels_of_task

type _Run = Callable[..., Awaitable[InputGuardrailResult]]


class InputVerdicts:
    """The input guardrails of one loop."""

    def __init__(self) -> None:
        self._undecided = 0
        self._objection: BaseException | None = None
        self._decided = asyncio.Event()

    @property
    def have_passed(self) -> bool:
        """Whether all guardrails have passed the input, or there are none."""
        return not (self._undecided or self._objection)

    def watched(self, run: _Run) -> _Run:
        """Wrap the `run` method of a guardrail that the SDK is about to call."""

        async def watch(*args: Any, **kwargs: Any) -> InputGuardrailResult:
            try:
                result = await run(*args, **kwargs)
            except BaseException as error:
                self._decide(error)
                raise
            self._decide(InputGuardrailTripwireTriggered(result) if result.output.tripwire_triggered else None)
            return result

        self._undecided += 1
        return watch

    async def wait(self) -> None:
        """Return once all guardrails have passed the input, or raise the first one's tripwire or error."""
        if self._undecided > 0:
            await self._decided.wait()
        if self._objection:
            raise self._objection

    async def unwrapping[T](self, work: Awaitable[T]) -> T:
        """Await the SDK's run. If `wait` has raised a guardrail's error in a tool, the SDK would blame that tool."""
        cancels = cancels_of_task()
        try:
            return await work
        except asyncio.CancelledError:  # A streamed run may cancel itself for that error, and not report it.
            if cancels_of_task() > cancels or not isinstance(self._objection, Exception):
                raise
        except UserError as error:
            if self._objection is None or error.__cause__ is not self._objection:
                raise
        raise self._objection

    def _decide(self, objection: BaseException | None) -> None:
        if not self._decided.is_set():  # After an objection, the SDK cancels the other guardrails.
            self._undecided, self._objection = self._undecided - 1, objection
            if objection or not self._undecided:
                self._decided.set()
