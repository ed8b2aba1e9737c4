"""Count the replies that an agent never gets: streams that don't finish, and those that a `FallbackModel` rejects."""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final

from pydantic_ai.exceptions import ModelAPIError
from pydantic_ai.messages import ModelMessage, ModelRequestAttempt, ModelResponse
from pydantic_ai.models import Model, StreamedResponse
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.usage import RequestUsage

from tallystick._util.context_variables import setting
from tallystick._warnings import WarningCode
from tallystick.integrations._adapter.cut_calls import PartialUsage, unfinished_stream
from tallystick.integrations._adapter.errors import is_outage
from tallystick.integrations._adapter.options import LoopOptions
from tallystick.runs.pitfalls import warn_once


@dataclass
class _Streamed(PartialUsage):
    job: ModelResponse | None = None
    """What the stream had when it ended, if the provider continues that reply in a job which can be polled."""


_USED: Final[ContextVar[_Streamed | None]] = ContextVar("tallystick_pydantic_ai_stream", default=None)


@contextmanager
def counted_if_cut(model: str, options: LoopOptions) -> Iterator[None]:
    """Count the model call in the block if it is cut off."""
    with setting(_USED, used := _Streamed(model)), used.counted_if_cut(options):
        yield


async def reply_or_job(request: Awaitable[Any]) -> Any:
    """Let Pydantic AI poll a job whose stream has broken. Another attempt would submit it again."""
    try:
        return await request
    except ModelAPIError as error:
        if (used := _USED.get()) and used.job and is_outage(error):
            return used.job
        raise


def check_finished(reply: ModelResponse, model: object) -> None:
    """Refuse a provider's stream without an end. Pydantic AI would take its fragment for the whole reply."""
    if reply.state == "suspended":  # Pydantic AI asks for the rest.
        return
    while isinstance(model, WrapperModel):
        model = model.wrapped
    has_end = "finish_reason" in (reply.provider_details or {}) or reply.finish_reason == "content_filter"
    chat: Any = getattr(sys.modules.get("pydantic_ai.models.openai"), "OpenAIChatModel", ())
    # That model makes up a finish reason, and some of its servers send usage with every chunk.
    if not (isinstance(model, chat) and model.system == reply.provider_name):
        has_end = has_end or not reply.provider_url or bool(reply.finish_reason or reply.usage.output_tokens)
    if reply.state == "incomplete" or not has_end:
        cause = unfinished_stream(reply.model_name or "", "pass stream=False to TallystickDurability")
        raise ModelAPIError(reply.model_name or "", str(cause)) from cause


def is_pending(reply: ModelResponse, sent: Sequence[ModelMessage]) -> bool:
    """Return whether a reply only says that the provider's job continues. Its last reply has all of its usage."""
    if reply.state != "suspended":
        return False
    polled = (each.provider_response_id for each in sent[-1:] if isinstance(each, ModelResponse))
    return not reply.usage.total_tokens or reply.provider_response_id in {*polled} - {None}


def count_reply(reply: ModelResponse, sent: Sequence[ModelMessage], options: LoopOptions) -> None:
    """Add a reply and the attempts before it to the usage of its step."""
    counted = [each for last in sent[-1:] if isinstance(last, ModelResponse) for each in last.failed_attempts or ()]
    count_rejected((each for each in reply.failed_attempts or () if each not in counted), options)
    if not is_pending(reply, sent):
        _report(options, reply.model_name or "", reply.usage, lambda: reply.cost().total_price)


def count_rejected(attempts: Iterable[ModelRequestAttempt], options: LoopOptions) -> None:
    """Add the earlier attempts of a request to the usage of its step, each at the price of its own model."""
    for each in attempts:
        if options.model.limit:
            warn_once(
                f"a request to {each.model_name} has failed or was rejected. A FallbackModel takes one permit for all "
                "the models that it tries, so declare a lower rate in the limit if they share a quota",
                code=WarningCode.LIMIT_EXCEEDED,
            )
        if each.usage and (each.outcome == "rejected" or each.usage.input_tokens):
            _report(options, each.model_name, each.usage)


def _report(options: LoopOptions, model: str, used: RequestUsage, listed: Callable[[], Decimal] | None = None) -> None:
    cache, billed = (used.cache_read_tokens, used.cache_write_tokens), used.cost  # A gateway says what it has billed.
    listed = listed if billed is None else lambda: billed
    options.report(model, used.input_tokens, used.output_tokens, cache=cache, listed=listed)


def metered(model: Model) -> Model | None:
    """Return a wrapper that reports to the block of `counted_if_cut` around the caller, or None outside one."""
    return _MeteredModel(model, used) if (used := _USED.get()) else None


class _MeteredModel(WrapperModel):
    """Reads the usage of a stream. Neither its events nor its error give access to that."""

    def __init__(self, wrapped: Model, used: _Streamed) -> None:
        super().__init__(wrapped)
        self._used = used

    @asynccontextmanager
    async def request_stream(self, *args: Any, **kwargs: Any) -> AsyncGenerator[StreamedResponse]:
        async with self.wrapped.request_stream(*args, **kwargs) as stream:
            try:
                yield stream
            finally:
                used = self._used
                used.model, used.is_accepted = stream.model_name, True
                used.input_tokens, used.output_tokens = stream.usage.input_tokens, stream.usage.output_tokens
                used.cache = stream.usage.cache_read_tokens, stream.usage.cache_write_tokens
                if stream.state == "suspended" and self.continuation_delay(reply := stream.get()) is not None:
                    used.job = reply
