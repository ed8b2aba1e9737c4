"""Give the model the results of tools as hooks have first left them, whatever those hooks do in a replay."""

from __future__ import annotations

from collections.abc import Container, Sequence
from contextlib import suppress
from typing import Any, Final, cast

from pydantic_ai.messages import ModelMessagesTypeAdapter, ModelRequest, ModelRequestPart, ToolReturnPart
from pydantic_core import PydanticSerializationError

from tallystick.integrations._adapter.hidden_results import HiddenResults
from tallystick.integrations._adapter.loop import Loop

_TIMES: Final[Any] = {"__all__": {"parts": {"__all__": {"timestamp"}}}}


def keep_hooked_results(loop: Loop, request: ModelRequest, unhooked: dict[str, str]) -> None:
    """Store the request that follows a reply if hooks have changed a result in it, or restore the stored one.

    Args:
        unhooked: by the ids of their calls, the `repr` of each result that a hook has got.
    """
    hidden = HiddenResults(loop)
    with suppress(PydanticSerializationError):  # The model's client reports such a result.
        if (stored := hidden.replacement(loop.last_reply)) is not None:
            if stored != _as_json(request.parts):  # Otherwise, the hooks' own objects stay.
                request.parts = _from_json(stored)
        elif unhooked.items() - _results_in(request).items():
            hidden.hide(loop.last_reply, _as_json(request.parts))


def keep_refusals(loop: Loop, request: ModelRequest, reached: Container[str], made: Container[str]) -> None:
    """Store what the model gets for each call that a hook has refused or skipped, or restore what it has got before.

    Args:
        reached, made: the ids of the calls that have got as far as their approval or their step, and to its outcome.
    """
    hidden, parts = HiddenResults(loop), [*request.parts]
    with suppress(PydanticSerializationError):
        for at, part in enumerate(parts):
            if (call_id := getattr(part, "tool_call_id", None)) is None or call_id in made:
                continue
            text = _as_json([part])
            first = hidden.refusal(call_id) if call_id in reached else hidden.refuse(call_id, text)
            if first is not None and first != text:
                parts[at : at + 1] = _from_json(first)
                request.parts = parts


def _results_in(request: ModelRequest) -> dict[str, str]:
    return {each.tool_call_id: repr(each.content) for each in request.parts if isinstance(each, ToolReturnPart)}


def _as_json(parts: Sequence[ModelRequestPart]) -> str:
    return ModelMessagesTypeAdapter.dump_json([ModelRequest(parts)], exclude=_TIMES).decode()


def _from_json(text: str) -> Sequence[ModelRequestPart]:
    return cast("ModelRequest", ModelMessagesTypeAdapter.validate_json(text)[0]).parts
