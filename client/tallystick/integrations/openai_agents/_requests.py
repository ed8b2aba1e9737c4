"""What the step of a model call must know about its request: its content, its timeout, and its possible effect."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import fields, replace
from typing import Any, Final

import agents
from agents import ModelSettings

from tallystick.integrations._adapter.requests import described
from tallystick.runs.hosted_tools import acts_at_provider, hosted_servers
from tallystick.runs.step_function import InTrial

_TIMEOUT: Final = "tallystick_timeout_s"
_MAY_HAVE_ACTED: Final = "tallystick_may_have_acted"
_PARAMETERS: Final = ("system_instructions", "input", "model_settings", "tools", "output_schema", "handoffs")


def with_timeout_in_step(settings: ModelSettings) -> ModelSettings:
    """Hide a timeout from the SDK's runner, which would count the step's pauses and its wait for a permit.

    As one of the `extra_args`, it is still the SDK that chooses between the settings of an agent and those of a run.
    """
    if settings.timeout is None:
        return settings
    return replace(settings, timeout=None, extra_args={**(settings.extra_args or {}), _TIMEOUT: settings.timeout})


def as_given(settings: ModelSettings) -> ModelSettings:
    """Undo `with_timeout_in_step`."""
    if _TIMEOUT not in (extra := dict(settings.extra_args or {})):
        return settings
    return replace(settings, timeout=extra.pop(_TIMEOUT), extra_args=extra or None)


class Request:
    """The arguments of `get_response` or `stream_response`, with the settings that the program has given."""

    def __init__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._given = given = dict(zip(_PARAMETERS, args, strict=False)) | kwargs
        hidden = given["model_settings"]
        self.settings: Final = as_given(hidden)
        self.args: list[Any] = [self.settings if each is hidden else each for each in args]
        self.kwargs: dict[str, Any] = {key: self.settings if each is hidden else each for key, each in kwargs.items()}
        raw = self.settings.extra_body, self.settings.extra_args, (self.settings.extra_args or {}).get("extra_body")
        self._raw = raw
        tiers = (each.get("service_tier") for each in raw if isinstance(each, Mapping))
        self.service_tier: object = next(filter(None, tiers), None)
        """The tier that was asked for, until a stream names the one that has served it. Only streams report that."""
        self.may_act: Final = _may_act(given["tools"], given["input"], hosted_servers(*raw))
        """The provider may call a hosted MCP tool for this request, and takes no key that would stop a second call."""

    @property
    def in_trial(self) -> InTrial:
        """A stored prompt may bring tools along, and a conversation at the provider would get the trial's turn."""
        given = self._given
        has_tools = not all(isinstance(each, agents.FunctionTool) for each in given["tools"])
        is_hosted = has_tools or given.get("prompt") or given.get("conversation_id") or acts_at_provider(*self._raw)
        return InTrial(has_hosted_tools=bool(is_hosted or self.may_act), as_stored=_as_reply)

    def described(self, model: str) -> dict[str, object]:
        """Return what is recorded of it. The SDK offers a handoff to the model as a tool."""
        given, schema = self._given, self._given.get("output_schema")
        tools = [
            *map(_described_tool, given["tools"]),
            *(
                {"name": each.tool_name, "description": each.tool_description, "parameters": each.input_json_schema}
                for each in given.get("handoffs") or ()
            ),
        ]
        settings = {each.name: getattr(self.settings, each.name) for each in fields(self.settings)}
        settings |= {name: given.get(name) for name in ("previous_response_id", "conversation_id", "prompt")}
        settings["output_schema"] = None if schema is None or schema.is_plain_text() else schema.json_schema()
        return described(model, given["system_instructions"], given["input"], tools, settings)

    @contextmanager
    def marking_errors(self) -> Iterator[None]:
        """Let `may_have_acted` recognise the error of this request. Use it around the step, so that a replay does."""
        try:
            yield
        except Exception as error:
            if self.may_act:
                vars(error)[_MAY_HAVE_ACTED] = True
            raise

    @asynccontextmanager
    async def timed(self) -> AsyncIterator[None]:
        """Raise the SDK's `ModelTimeoutError` if the block takes longer than the `timeout` of the settings."""
        try:
            async with asyncio.timeout(timeout_s := self.settings.timeout) as limit:
                yield
        except TimeoutError as error:
            if timeout_s is None or not limit.expired():
                raise
            raise agents.ModelTimeoutError(timeout_s) from error


def _described_tool(tool: agents.Tool) -> Mapping[str, object]:
    if isinstance(tool, agents.FunctionTool):
        return {"name": tool.name, "description": tool.description, "parameters": tool.params_json_schema}
    return {"name": tool.name, **getattr(tool, "tool_config", {})}


def _as_reply(given: Any) -> Any:
    if not isinstance(given, str):
        return given
    content = [{"type": "output_text", "text": given, "annotations": []}]
    message = {"id": "corrected", "type": "message", "role": "assistant", "status": "completed", "content": content}
    return {"output": [message], "usage": {}, "response_id": None}


def may_have_acted(error: BaseException | None) -> bool:
    """Return whether an error comes from a request that may have called a hosted tool. A tool may have wrapped it."""
    seen = set()
    while error is not None and id(error) not in seen:
        if _MAY_HAVE_ACTED in vars(error):
            return True
        seen.add(id(error))
        error = error.__cause__
    return False


def _may_act(tools: list[agents.Tool], prompt: str | list[Any], in_settings: list[Mapping[str, Any]]) -> bool:
    hosted: list[Mapping[str, object]] = [each.tool_config for each in tools if isinstance(each, agents.HostedMCPTool)]
    hosted += in_settings
    items = [each for each in prompt if isinstance(each, dict)] if isinstance(prompt, list) else []
    approved = {each.get("approval_request_id") for each in items if each.get("approve")}
    made = {each.get("approval_request_id") for each in items if each.get("type") == "mcp_call"}
    return bool(approved - made) or any(each.get("require_approval") != "always" for each in hosted)
