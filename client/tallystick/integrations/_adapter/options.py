"""The options of an adapter: the attempts and limits of its calls, and the price of its model."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from importlib import import_module
from importlib.util import find_spec
from random import Random
from typing import Any, Final, Literal, SupportsFloat, TypedDict, cast

from tallystick._model.limit import Limit
from tallystick._util.context_variables import setting
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid
from tallystick.runs.current import CURRENT, OWN_COUNTS
from tallystick.runs.errors.http_errors import is_rejection
from tallystick.runs.limits.step_limit import StepLimit
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.retry import Backoff, RetryOn, RetryPolicy
from tallystick.workflows.emit import usage
from tallystick.workflows.execution import execution_of

type Price = Mapping[str, float] | Callable[[str, int, int], float] | Literal["listed"]
"""The dollars for a million `input_tokens` and `output_tokens`, or a function that returns the dollars for one call
from the model's name and those two counts. A dict may also price `cached_input_tokens` and `cache_write_tokens`, which
otherwise cost as much as other input. "listed" takes the provider's prices from the package `genai-prices`."""

ONE_ATTEMPT: Final = RetryPolicy(attempts=1)
_MILLION: Final = 1_000_000
_NO_TOKENS: Final = (
    "has reported no tokens. If it streams, let its client ask for them, with stream_usage=True in LangChain or "
    "include_usage=True in OpenAI's SDKs"
)
_RATES: Final = {"input_tokens", "output_tokens"}
_CACHE_RATES: Final = {"cached_input_tokens", "cache_write_tokens"}
_OF_LIMIT: Final = ("limit", "limit_key", "limit_units")


class StepOptions(TypedDict, total=False):
    """The options of `tallystick.step` that an adapter takes for model calls and for tool calls.

    As with nested steps, the innermost call's `attempts` win. A subagent's failed model call gets only those in
    `model_calls`, and doesn't make the tool around it run again.

    If a tool's last error would end the turn, the tools beside it get up to a minute to finish, so that a retry doesn't
    repeat them. The run gets a warning if one takes longer. Tools that wait for a permit may still begin in that time.
    A tool that is waiting for an answer may lose its open question, and then asks again in a retry. A guardrail that
    trips, invalid arguments and Tallystick's own errors end the turn without that wait. The run's warnings then name
    the tools that were cut off.

    A tool that exceeds its `timeout_s` fails the turn in OpenAI's SDK, whatever its `failure_error_function` is. To let
    the model see a timeout, use the SDK's own `function_tool(timeout=...)`.
    """

    attempts: int
    retry_on: RetryOn
    backoff: Backoff
    timeout_s: float
    limit: Limit
    limit_key: Callable[[], object]
    limit_units: Callable[[], float] | float


class _ModelRetries(RetryPolicy):
    """Unless `retry_on` says otherwise, a request that the provider has rejected isn't sent again."""

    def pause_s(self, error: Exception, attempt: int, rng: Random) -> float | None:
        return None if self.retry_on is None and is_rejection(error) else super().pause_s(error, attempt, rng)


class LoopOptions:
    """The checked options of an adapter."""

    def __init__(self, model_calls: StepOptions | None, tool_calls: StepOptions | None, price: Price | None) -> None:
        self.model: Final = _policy("model_calls", model_calls or {}, _ModelRetries())
        is_asked = (model_calls or {}).keys() & {"attempts", "retry_on", "backoff"}
        self.task: Final = self.model if is_asked else replace(self.model, attempts=1)
        """For the errors of a graph's own code, which may have had an effect."""
        for_tools = RetryPolicy() if (tool_calls or {}).keys() & {"retry_on", "backoff"} else ONE_ATTEMPT
        self.tool: Final = _policy("tool_calls", tool_calls or {}, for_tools)
        rates = price if isinstance(price, Mapping) else {}
        has_rates = rates.keys() - _CACHE_RATES == _RATES and {*map(type, rates.values())} <= {int, float}
        if not (price in (None, "listed") or callable(price) or has_rates):
            raise Invalid(
                'price must be "listed", a function, or the dollars for a million tokens, as in {"input_tokens": 3, '
                '"output_tokens": 15}. That dict may also have cached_input_tokens and cache_write_tokens',
                metadata={"field": "price"},
            )
        if price == "listed" and not find_spec("genai_prices"):
            raise Invalid('price="listed" needs a package: pip install genai-prices', metadata={"field": "price"})
        self.price: Final[Price | None] = price
        self.given: tuple[StepOptions, StepOptions] = model_calls or {}, tool_calls or {}

    def for_subagent(self, model_calls: StepOptions, tool_calls: StepOptions, price: Price | None) -> LoopOptions:
        """Return the options of a subagent that sets the given ones."""
        model, tool = self.given
        return LoopOptions(_merged(model, model_calls), _merged(tool, tool_calls), price or self.price)

    @setting(OWN_COUNTS, ())
    def report(
        self,
        model: str,
        input_tokens: int,
        output_tokens: int,
        *,
        cache: tuple[int, int] = (0, 0),
        listed: Callable[[], SupportsFloat] | None = None,
        is_cut: bool = False,
    ) -> None:
        """Add one model call to the usage of the current step. Raises `Invalid` if a budget can't count it.

        Args:
            cache: how many of the input tokens were read from the provider's cache, and how many were written to it.
            listed: returns the framework's own figure for the call's cost, which knows of batches and gateways.
        """
        unknown: dict[str, str] = {}
        scope = (current.run.payer or current) if (current := CURRENT.get()) else None
        execution = execution_of(scope) if scope else None
        tokens = {"input_tokens": input_tokens, "output_tokens": output_tokens}
        if execution and "total_tokens" in execution.budgeted:
            tokens["total_tokens"] = input_tokens + output_tokens
        if has_tokens := input_tokens or output_tokens:
            usage(**tokens)
        else:
            unknown = dict.fromkeys(tokens, _NO_TOKENS)
        if (price := self.price) is None:
            unknown["dollars"] = "has no price. Pass price= to its adapter, with zeros if the model is free"
        elif (dollars := _dollars(price, model, input_tokens, output_tokens, cache, listed)) or has_tokens:
            usage(dollars=dollars)
        elif _dollars(price, model, _MILLION, _MILLION):  # A free model needs no counts.
            unknown["dollars"] = _NO_TOKENS
            if not is_cut:
                warn = scope.run.warn if scope else warn_once
                warn(f"the model {model!r} {_NO_TOKENS}", code=WarningCode.USAGE_UNCOUNTED)
        for name, why in unknown.items():
            if execution and name in execution.budgeted:
                text = f"the budget for {name} can't count a call, since the model {model!r} {why}"
                raise Invalid(text, metadata={"field": "budget"})


def _merged(outer: StepOptions, own: StepOptions) -> StepOptions:
    """A key and units belong to their limit, so another limit doesn't inherit them."""
    dropped = _OF_LIMIT if own.get("limit", outer.get("limit")) != outer.get("limit") else ()
    return cast("StepOptions", {**{name: value for name, value in outer.items() if name not in dropped}, **own})


def _dollars(
    price: Price,
    model: str,
    input_tokens: int,
    output_tokens: int,
    cache: tuple[int, int] = (0, 0),
    listed: Callable[[], SupportsFloat] | None = None,
) -> float:
    read, written = cache
    if isinstance(price, Mapping):
        counts = {"input_tokens": max(0, input_tokens - read - written), "output_tokens": output_tokens}
        counts |= {"cached_input_tokens": read, "cache_write_tokens": written}
        return sum(count * price.get(name, price["input_tokens"]) for name, count in counts.items()) / _MILLION
    try:
        if callable(price):
            return float(price(model, input_tokens, output_tokens))
        if listed and (input_tokens or output_tokens):
            return float(listed())
        prices = import_module("genai_prices")
        used = prices.Usage(
            input_tokens=input_tokens, output_tokens=output_tokens, cache_read_tokens=read, cache_write_tokens=written
        )
        return float(prices.calc_price(used, model).total_price)
    except Exception as error:  # As any other error, it would have the model called and paid again.
        problem = f"the function in price has failed for the model {model!r}"
        if not callable(price):
            problem = f"genai-prices can't price a call of the model {model!r}. Upgrade it, or pass a dict as price"
        raise Invalid(problem, metadata={"field": "price"}) from error


def _policy(field: str, options: StepOptions, default: RetryPolicy) -> RetryPolicy:
    if not options.keys() <= StepOptions.__optional_keys__:
        known = "attempts, retry_on, backoff, timeout_s, limit, limit_key and limit_units"
        raise Invalid(f"{field} takes only {known}", metadata={"field": field})
    given: dict[str, Any] = dict(options)
    shared, key, units = (given.pop(name, None) for name in _OF_LIMIT)
    limit = StepLimit(shared, key, units, is_shared=True) if shared or key or units else None
    policy = replace(default, **given, limit=limit)
    if problem := policy.problem() or (policy.limit and policy.limit.problem(())):
        raise Invalid(f"{field} {problem}", metadata={"field": field})
    return policy
