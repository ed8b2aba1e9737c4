"""Warns if a tool, hook or graph runs an agent without its adapter, so that a budget or limit misses its model calls.

Each framework that the program has imported is watched through a public hook, and only under such a budget or limit.
OpenAI's SDK reports nothing while its tracing is off, and Pydantic AI shows only the first agent that starts.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from typing import Any, Final

from tallystick._model.digests import digest_of
from tallystick.runs.current import CURRENT, FRAMEWORK_LOOPS, OWN_COUNTS
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import Scope
from tallystick.workflows.execution import execution_of

_FIGURES: Final = frozenset(("dollars", "input_tokens", "output_tokens"))
_REMEDIES: Final = {
    "LangChain": "Call it in a graph with run_graph",
    "the OpenAI Agents SDK": "Call its agent with run_agent",
    "Pydantic AI": "Give its agent a TallystickDurability()",
}
_WATCH: Final[ContextVar[_Watch | None]] = ContextVar("tallystick_uncounted_calls", default=None)
_HANDLER: Final[ContextVar[object]] = ContextVar("tallystick_uncounted_handler", default=None)


@dataclass
class _Watch:
    messages: list[Any]
    """Those of the first agent of Pydantic AI that has started."""
    loops: tuple[object, ...] = field(default_factory=FRAMEWORK_LOOPS.get)
    frameworks: set[str] = field(default_factory=set)


@contextmanager
def watching_calls(scope: Scope, label: str, *, has_limit: bool) -> Iterator[None]:
    """Warn if the block succeeds after such calls, unless it reports usage or, without a budget, takes a permit."""
    has_budget = has_model_budget(scope)
    if not (has_budget or has_limit):
        yield
        return
    if "agents.tracing.processor_interface" in sys.modules:
        _add_trace_processor()
    handler = _langchain_handler() if "langchain_core" in sys.modules else None
    capture: Any = getattr(sys.modules.get("pydantic_ai"), "capture_run_messages", lambda: nullcontext(()))
    own = set[str]()
    with capture() as messages:
        watch = _Watch(messages)
        with setting(_WATCH, watch), setting(_HANDLER, handler), setting(OWN_COUNTS, (*OWN_COUNTS.get(), own)):
            yield
    if "usage" in own or ("permit" in own and not has_budget):
        return
    if any(each.kind == "response" and each.run_id == messages[-1].run_id for each in watch.messages):
        watch.frameworks.add("Pydantic AI")
    for name in sorted(watch.frameworks):
        warning = (
            f"{label} has called a model of {name} without an adapter, so limits and budgets don't count that call. "
            f"{_REMEDIES[name]}, or report its cost with tallystick.usage"
        )
        warn_once(warning)
        if scope.run.workflow and not scope.run.has_ended:
            scope.run.replay.notes.add_warning(digest_of(["uncounted", label, name]), warning)


def has_model_budget(scope: Scope) -> bool:
    """Return whether a budget counts the dollars or the tokens of the model calls in a scope."""
    execution = execution_of(scope.run.payer or scope)
    return bool(execution and _FIGURES.intersection(execution.budgeted))


def note_durable_loop() -> None:
    """Stop watching Pydantic AI if none of its agents has started yet, since the first one may be this loop's."""
    if (watch := _WATCH.get()) and not watch.messages:
        watch.messages = []


@contextmanager
def setting(variable: ContextVar[Any], value: object) -> Iterator[None]:
    """Give a context variable this value within the block."""
    before = variable.get()
    variable.set(value)
    try:
        yield
    finally:
        variable.set(before)


def _note_call(framework: str) -> None:
    if (watch := _WATCH.get()) and watch.loops == FRAMEWORK_LOOPS.get():  # An adapter would have opened a loop.
        watch.frameworks.add(framework)


@cache
def _langchain_handler() -> object:
    import_module("langchain_core.tracers.context").register_configure_hook(_HANDLER, inheritable=True)
    members = {"run_inline": True, "ignore_chat_model": True, "on_llm_end": _on_llm_end}
    return type("UncountedCalls", (import_module("langchain_core.callbacks").BaseCallbackHandler,), members)()


def _on_llm_end(*_: object, **_event: object) -> None:
    if not CURRENT.is_narrowed:  # `run_graph` counts all of LangChain's calls.
        _note_call("LangChain")


@cache
def _add_trace_processor() -> None:
    def on_span_end(_processor: object, span: Any) -> None:
        if span.span_data.type == "agent" and not span.error:
            _note_call("the OpenAI Agents SDK")

    base = (tracing := import_module("agents.tracing")).TracingProcessor
    unused = dict.fromkeys(base.__abstractmethods__, lambda *_, **__: None)
    tracing.add_trace_processor(type("UncountedCalls", (base,), {**unused, "on_span_end": on_span_end})())
