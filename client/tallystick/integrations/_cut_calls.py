"""Count the model calls that a timeout, a cancel or a broken stream has cut off, since providers charge for them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from tallystick._model.digests import digest_of
from tallystick.errors import Invalid
from tallystick.integrations._loops import LoopOptions
from tallystick.runs.current import CURRENT
from tallystick.runs.pitfalls import warn_once
from tallystick.workflows.execution import execution_of

_UNCOUNTED: Final = (
    "a model call was cut off before its cost was known, so the budget hasn't counted it. The provider may still "
    "charge for it"
)


@dataclass
class PartialUsage:
    """What one attempt at a model call has reported so far."""

    model: str
    input_tokens: int = 0
    output_tokens: int = 0
    has_streamed: bool = False

    @contextmanager
    def counted_if_cut(self, options: LoopOptions) -> Iterator[None]:
        """Call `count` if the block raises."""
        try:
            yield
        except (Exception, asyncio.CancelledError) as error:
            self.count(options, error)
            raise

    def count(self, options: LoopOptions, error: BaseException) -> None:
        """Add the tokens to the current step, or give the run a warning if its budget misses the call."""
        if not (self.has_streamed or isinstance(error, asyncio.CancelledError | TimeoutError)):
            return  # Nothing shows that the provider has accepted the request.
        execution = execution_of(scope.run.payer or scope) if (scope := CURRENT.get()) else None
        if execution is None or execution.run.has_ended or execution.suspension.over.done():
            return
        try:
            options.report(self.model, self.input_tokens, self.output_tokens, is_cut=True)
        except Invalid:  # It must not replace the call's own error.
            if execution.budgeted:
                warn_once(_UNCOUNTED)
                execution.run.replay.notes.add_warning(digest_of(["cut call"]), _UNCOUNTED)
