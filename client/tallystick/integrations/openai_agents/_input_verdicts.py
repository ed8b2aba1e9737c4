"""Lets tools and their approvals wait for the input guardrails that the SDK runs beside the first model call.

In a replay, the model's stored reply comes at once, so a tool would otherwise act on input that is about to be blocked.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Iterable
from typing import Any

from agents import InputGuardrail, InputGuardrailResult, InputGuardrailTripwireTriggered


class InputVerdicts:
    """The input guardrails of one loop."""

    def __init__(self) -> None:
        self._undecided = 0
        self._objection: BaseException | None = None
        self._decided = asyncio.Event()

    def watched(self, guardrails: Iterable[InputGuardrail[Any]]) -> list[InputGuardrail[Any]]:
        """Return copies of guardrails that the SDK is about to run."""
        return [self._watched(each) for each in guardrails]

    async def wait(self) -> None:
        """Return once all guardrails have passed the input, or raise the first one's tripwire or error."""
        if self._undecided > 0:
            await self._decided.wait()
        if self._objection:
            raise self._objection

    def _watched(self, guardrail: InputGuardrail[Any]) -> InputGuardrail[Any]:
        async def run(*args: Any, **kwargs: Any) -> InputGuardrailResult:
            try:
                result = await guardrail.run(*args, **kwargs)
            except BaseException as error:
                self._decide(error)
                raise
            self._decide(InputGuardrailTripwireTriggered(result) if result.output.tripwire_triggered else None)
            return result

        self._undecided += 1
        made = copy.copy(guardrail)
        vars(made)["run"] = run
        return made

    def _decide(self, objection: BaseException | None) -> None:
        if not self._decided.is_set():  # A subagent runs the guardrails of an inherited `RunConfig` again.
            self._undecided, self._objection = self._undecided - 1, objection
            if objection or not self._undecided:
                self._decided.set()
