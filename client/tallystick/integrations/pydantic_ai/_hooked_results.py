"""Give the model the results of tools as hooks have first left them, whatever those hooks do in a replay."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final, cast

from pydantic_ai.messages import ModelMessagesTypeAdapter, ModelRequest, ToolReturnPart
from pydantic_core import PydanticSerializationError

from tallystick.integrations._loops.hidden_results import HiddenResults
from tallystick.integrations._loops.loop import Loop

_TIMES: Final[Any] = {"__all__": {"parts": {"__all__": {"timestamp"}}}}


def keep_hooked_results(loop: Loop, request: ModelRequest, unhooked: dict[str, str]) -> None:
    """Store the request that follows a reply if hooks have changed a result in it, or restore the stored one.

    Args:
        unhooked: by the ids of their calls, the `repr` of each result that a hook has got.
    """
    hidden = HiddenResults(loop)
    with suppress(PydanticSerializationError):  # The model's client reports such a result.
        if (stored := hidden.replacement(loop.last_reply)) is not None:
            if stored != _as_json(request):  # Otherwise, the hooks' own objects stay.
                request.parts = cast("ModelRequest", ModelMessagesTypeAdapter.validate_json(stored)[0]).parts
        elif unhooked.items() - _results_in(request).items():
            hidden.hide(loop.last_reply, _as_json(request))


def _results_in(request: ModelRequest) -> dict[str, str]:
    return {each.tool_call_id: repr(each.content) for each in request.parts if isinstance(each, ToolReturnPart)}


def _as_json(request: ModelRequest) -> str:
    return ModelMessagesTypeAdapter.dump_json([ModelRequest(request.parts)], exclude=_TIMES).decode()
