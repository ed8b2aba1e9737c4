"""Apply `timeout_s` to the calls of models and tools under `run_graph`.

No callback can interrupt a single call, so a late one ends the whole invocation of the graph.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler

from tallystick.integrations.langgraph.adapter.parts import Part
from tallystick.runs.step_clock import StepClock


class LateModelError(Exception):
    """Model calls have timed out, and get their `TimeoutError` at once when the graph is invoked again."""


class Timeouts:
    """The time limits of the calls in one invocation of a graph.

    Args:
        timed_out: the places of the calls that were late in earlier invocations.

    Attributes:
        invocation: the block that a late call ends.
        late: the calls that have exceeded their limits.
    """

    def __init__(self, open_parts: Mapping[UUID, Part], timed_out: set[tuple[str, int]]) -> None:
        self.invocation: Final = asyncio.timeout(None)
        self.late: Final[list[Part]] = []
        self._open, self._timed_out = open_parts, timed_out
        self._starts = Counter[str]()
        self._beside_late: set[Part] = set()

    def earlier_error(self, part: Part) -> TimeoutError | None:
        """Give a new call its place, and return its error if the call at that place was late before."""
        self._starts[series := f"{part.outer.inside} {part.label} {part.model}"] += 1
        part.place = series, self._starts[series]
        return part.timeout_error() if part.place in self._timed_out else None

    def fail_in_next_invocation(self) -> None:
        """Let the late calls get their errors as soon as they start again."""
        self._timed_out.update(each.place for each in self.late)

    def start(self, part: Part) -> None:
        """Start the timer of a part that has been admitted, if it is a call with a limit."""

        def expire() -> None:
            if not self.late and part.label == "model":
                self._beside_late = {each for each in [*self._open.values()] if each.timer and each.label == "model"}
            self.late.append(part)
            self._stop(part)

        def set_left(left_s: float | None) -> None:
            if part.timer is not None:
                part.timer.cancel()
            if left_s is not None and part.scope.clock:
                part.timer = part.scope.run.loop.call_later(left_s, expire)

        if part.is_call and (timeout_s := part.retry.timeout_s):
            part.scope.clock = StepClock(timeout_s, set_left, stops_for_questions=True)
            set_left(timeout_s)

    def end(self, part: Part, *, is_cancel: bool) -> None:
        """Take the end of a part. It no longer counts as late if it has ended by itself before the invocation did."""
        if part in self.late and not is_cancel and self.invocation.when() is None:
            self.late.remove(part)
        self._stop(part)

    def _stop(self, part: Part) -> None:
        """End the invocation once the model calls beside a late one have ended or are late too."""
        if part.timer is not None:
            part.timer.cancel()
            part.scope.clock = None
            self._beside_late.discard(part)
            if self.late and not (self._beside_late or self.invocation.expired()):
                with suppress(RuntimeError):  # The invocation has ended.
                    self.invocation.reschedule(0)


class FailingStarts(BaseCallbackHandler):
    """Fails late or refused model calls. After an inline handler's error, LangChain leaves coroutines unawaited."""

    raise_error = ignore_chain = ignore_agent = ignore_retriever = ignore_retry = ignore_custom_event = True

    def __init__(self) -> None:
        self.errors: Final[dict[UUID, Exception]] = {}

    @property
    def ignore_llm(self) -> bool:
        return not self.errors

    @property
    def ignore_chat_model(self) -> bool:
        return not self.errors

    def on_llm_start(self, *_: Any, run_id: UUID, **_event: Any) -> None:
        """This is no coroutine, since a blocking call would ignore the error of one."""
        if error := self.errors.pop(run_id, None):
            raise error

    on_chat_model_start = on_llm_start
