"""Check a model's streamed reply. `run_graph` makes models stream, and LangChain takes a fragment for a whole reply."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

from langchain_core.messages import AIMessageChunk
from langchain_core.messages.ai import add_ai_message_chunks
from langchain_core.outputs import Generation

from tallystick.integrations._adapter.cut_calls import PartialUsage, unfinished_stream
from tallystick.runs.retry import mark_futile

_END_FIELDS: Final = {
    "anthropic": ("stop_reason",),
    "google_genai": ("finish_reason", "prompt_feedback"),  # A blocked prompt gets only feedback.
    "openai": ("finish_reason", "status"),
    **dict.fromkeys(["deepseek", "groq", "mistralai", "openrouter", "xai"], ("finish_reason",)),
}
"""For each provider, the metadata that only the end of a stream supplies. Some servers send usage with every chunk."""


def stream_error(model: str, reply: Generation, calls: list[AIMessageChunk]) -> Exception | None:
    """Return the error for a reply that isn't complete. `calls` are the stream's chunks with parts of tool calls."""
    message: Any = getattr(reply, "message", None)
    metadata = {**(reply.generation_info or {}), **getattr(message, "response_metadata", {})}
    fields = _END_FIELDS.get(metadata.get("model_provider", ""))
    if fields and not any(map(metadata.get, fields)):
        return unfinished_stream(model, "pass disable_streaming=True to the model")
    # LangChain closes the open strings and brackets of streamed arguments, so that 125 may become 12.
    accepted = {each["id"] for each in getattr(message, "tool_calls", ())}
    for call in add_ai_message_chunks(*calls).tool_call_chunks if calls else ():
        if call["id"] in accepted and call["args"] and not _is_json(call["args"]):
            error = ValueError(
                f"the reply of the model {model!r} ends within its arguments for {call['name']!r}, so that call isn't "
                "made. Raise the model's limit on output tokens, or ask for less at once"
            )
            mark_futile(error)
            return error
    return None


def cache_tokens(used: Mapping[str, Any], before: tuple[int, int] = (0, 0)) -> tuple[int, int]:
    """Add the tokens that were read from a provider's cache, and those written to it, to the counts in `before`.

    LangChain puts OpenAI's service tier before these names, and names Anthropic's writes after their lifetime.
    """
    details = [(name, count or 0) for name, count in (used.get("input_token_details") or {}).items()]
    read = sum(count for name, count in details if name.endswith("cache_read"))
    written = sum(count for name, count in details if name.endswith("cache_creation"))
    written = written or sum(count for name, count in details if name.startswith("ephemeral_"))
    return before[0] + read, before[1] + written


def note_unparsed(error: BaseException, used: PartialUsage) -> None:
    """Read the reply in the error with which OpenAI's SDK refuses structured output that is cut off or filtered."""
    if (reply := getattr(error, "completion", None)) is None:
        return
    used.is_accepted = True
    if usage := getattr(reply, "usage", None):
        used.input_tokens, used.output_tokens = usage.prompt_tokens, usage.completion_tokens
    mark_futile(error)


def _is_json(text: str) -> bool:
    try:
        json.loads(text, strict=False)  # LangChain accepts line breaks in strings too.
    except ValueError:
        return False
    return True
