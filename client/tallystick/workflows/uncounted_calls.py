"""Notice that a step, tool, hook or graph runs an agent without its adapter, whose calls a budget or limit misses."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, Final

from msgspec import Struct, field

from tallystick._model.digests import digest_of
from tallystick._util.context_variables import setting
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid, Reason
from tallystick.runs.current import FRAMEWORK_LOOPS, OWN_COUNTS
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.refusals import refusal
from tallystick.runs.scope import Scope
from tallystick.workflows.direct_model_calls import PYDANTIC_AI, REMEDIES, reporting_models

_FIGURES: Final = frozenset(("dollars", "input_tokens", "output_tokens", "total_tokens"))
_WATCH: Final[ContextVar[_Watch | None]] = ContextVar("tallystick_uncounted_calls", default=None)


class _Watch(Struct):
    messages: list[Any]
    """Those of the first agent of Pydantic AI that has started."""
    loops: tuple[object, ...] = field(default_factory=FRAMEWORK_LOOPS.get)
    frameworks: set[str] = field(default_factory=set)

    def note_call(self, framework: str) -> None:
        if self.loops == FRAMEWORK_LOOPS.get():  # An adapter would have opened a loop.
            self.frameworks.add(framework)


@contextmanager
def watching_calls(scope: Scope, label: str, *, has_budget: bool, has_limit: bool = False) -> Iterator[None]:
    """Refuse a block that has made such calls under a budget and reports no usage. Under a limit, only warn."""
    if not (has_budget or has_limit):
        yield
        return
    capture: Any = getattr(sys.modules.get("pydantic_ai"), "capture_run_messages", lambda: nullcontext(()))
    own = set[str]()
    with capture() as messages:
        watch = _Watch(messages)
        with setting(_WATCH, watch), reporting_models(watch.note_call), setting(OWN_COUNTS, (*OWN_COUNTS.get(), own)):
            yield
    if "usage" in own or ("permit" in own and not has_budget):
        return
    if any(each.kind == "response" and each.run_id == messages[-1].run_id for each in watch.messages):
        watch.frameworks.add(PYDANTIC_AI)
    for name in sorted(watch.frameworks):
        warning = (
            f"{label} has called a model of {name} without an adapter, so limits and budgets don't count that call. "
            f"{REMEDIES[name]}, or report its cost with tallystick.usage"
        )
        if has_budget:
            raise refusal(scope, Invalid(warning, reason=Reason.UNCOUNTED_USAGE, metadata={"field": "budget"}))
        warn_once(warning, code=WarningCode.USAGE_UNCOUNTED)
        if scope.run.workflow and not scope.run.has_ended:
            scope.run.replay.notes.add_warning(
                digest_of(["uncounted", label, name]), warning, code=WarningCode.USAGE_UNCOUNTED
            )


def counts_models(budgeted: Iterable[str]) -> bool:
    """Return whether a budget for these figures counts the dollars or the tokens of model calls."""
    return not _FIGURES.isdisjoint(budgeted)


def note_durable_loop() -> None:
    """Stop watching Pydantic AI if none of its agents has started yet, since the first one may be this loop's."""
    if (watch := _WATCH.get()) and not watch.messages:
        watch.messages = []
