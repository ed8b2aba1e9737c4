"""The cost of a reply under `price="listed"`. The SDK computes none."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from agents import ModelResponse

from tallystick.errors import Invalid


def check_listed(model: str) -> None:
    """Refuse a model whose reply would be paid for and then have no price, such as a deployment on Azure."""
    prices = import_module("genai_prices")
    try:
        prices.calc_price(prices.Usage(), model)
    except LookupError as error:
        problem = f"genai-prices doesn't list the model {model!r}. Upgrade it, or pass a dict as price"
        raise Invalid(problem, metadata={"field": "price"}) from error


def listed_dollars(model: str, reply: ModelResponse, cache: tuple[int, int], service_tier: object) -> float:
    """Return the cost of a reply's tokens and web searches. Opening a page or looking into it isn't a search."""
    prices = import_module("genai_prices")
    counts = {"input_tokens": reply.usage.input_tokens, "output_tokens": reply.usage.output_tokens}
    counts |= {"cache_read_tokens": cache[0], "cache_write_tokens": cache[1]}
    actions = (getattr(each, "action", None) for each in reply.output if each.type == "web_search_call")
    if searches := sum(getattr(each, "type", None) == "search" for each in actions):
        counts["web_searches"] = searches
    tier: dict[str, Any] = {"price_context": {"service_tier": service_tier}} if isinstance(service_tier, str) else {}
    return float(prices.calc_price(prices.Usage(**counts), model, **tier).total_price)
