"""Finds out whether an agent has hooks or validators that could change or reject a result."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from pydantic_ai import RunContext, TextOutput
from pydantic_ai.capabilities import Hooks

_OUTPUT_HOOKS: Final = (
    "before_output_validate", "wrap_output_validate", "after_output_validate",
    "before_output_process", "wrap_output_process", "after_output_process", "after_run",
)  # fmt: skip


@dataclass
class _ValidatorDecorator:
    register: Callable[[Any], Any]
    is_used: bool = False

    def __call__(self, function: Any, /) -> Any:
        self.is_used = True
        return self.register(function)


def watch_validators(agent: Any) -> None:
    """Wrap the `output_validator` decorator of a new agent, since Pydantic AI has no public list of validators."""
    if hasattr(agent, "output_validator") and not isinstance(agent.output_validator, _ValidatorDecorator):
        agent.output_validator = _ValidatorDecorator(agent.output_validator)


def has_tool_hooks(ctx: RunContext[Any]) -> bool:
    """Return whether a hook gets the result of each tool."""
    return _has_hooks(ctx, "after_tool_execute", "wrap_tool_execute")


def has_model_hooks(ctx: RunContext[Any]) -> bool:
    """Return whether a hook gets each reply of the model."""
    return _has_hooks(ctx, "after_model_request", "wrap_model_request")


def has_hooks_around_model(ctx: RunContext[Any]) -> bool:
    """Return whether a hook can be at work while the model answers."""
    return _has_hooks(ctx, "wrap_run", "wrap_node_run", "wrap_model_request")


def has_output_checks(ctx: RunContext[Any]) -> bool:
    """Return whether a validator, a hook or an output function gets the text of the final reply."""
    decorator, types = getattr(ctx.agent, "output_validator", None), getattr(ctx.agent, "output_type", None)
    has_validator = isinstance(decorator, _ValidatorDecorator) and decorator.is_used
    has_function = any(isinstance(each, TextOutput) for each in (types if isinstance(types, Sequence) else [types]))
    return has_validator or has_function or _has_hooks(ctx, *_OUTPUT_HOOKS)


def _has_hooks(ctx: RunContext[Any], *names: str) -> bool:
    modules = {getattr(each, name).__module__ for each in ctx.capabilities.values() for name in names}
    return any(each == Hooks.__module__ or not each.startswith(("pydantic_ai.", "tallystick.")) for each in modules)
