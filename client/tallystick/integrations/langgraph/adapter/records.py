"""Record a graph's calls of models and tools for `RunHandle.calls`. They are no steps, so they go with later ones."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from langgraph.errors import GraphBubbleUp, GraphInterrupt

from tallystick._model.digests import digest_of
from tallystick.integrations._adapter.cut_calls import write_notes_soon
from tallystick.integrations._adapter.requests import as_text, described
from tallystick.integrations.langgraph.adapter.parts import Part
from tallystick.runs.details import GraphCall, pack, recorder_of
from tallystick.runs.notes import BEGUN
from tallystick.runs.previews import error_line
from tallystick.runs.replay import outer_of
from tallystick.runs.scope import Scope
from tallystick.workflows.values import Suspended

GRAPH_REPLY_BYTES: Final = 48 * 1024
"""The result of a graph's call of a model or a tool is recorded up to this size, after compression."""


class GraphRecords:
    """Such calls in one invocation of a graph. Any thread may call all methods but `prepare` and `end`."""

    def __init__(self, scope: Scope) -> None:
        self._scope, self._replay = scope, scope.run.replay
        recorder = recorder_of(self._replay)
        self._recorder = recorder if recorder and recorder.has_requests else None
        self._open: dict[Scope, GraphCall] = {}

    async def prepare(self) -> None:
        """Do the reads for which a callback can't wait."""
        if self._recorder:
            await self._recorder.find_bases()

    def begin(self, part: Part, label: str) -> None:
        """Take a call that has begun."""
        if self._recorder:
            self._open[part.scope] = GraphCall(part.scope.inside, label, outer_of(part.outer), self._recorder.unix_ms())

    def begin_model(self, part: Part, prompts: Any, event: Mapping[str, Any]) -> None:
        """Do the same for a model call, with the arguments of its callback."""
        label = f"model/{(event.get('metadata') or {}).get('langgraph_node', 'graph')}"

        def request() -> dict[str, object]:
            settings = dict(event.get("invocation_params") or {})
            messages = prompts[0] if isinstance(prompts[0], list) else prompts  # A model without chat gets texts.
            return described(part.model, None, messages, settings.pop("tools", ()), settings)

        self.begin(part, label)
        if self._recorder:
            self._recorder.add_request(part.scope.inside, label, request)

    def note_result(self, part: Part, result: object) -> None:
        if self._recorder and (call := self._open.get(part.scope)):
            with suppress(Exception):  # The serializer of a framework's object may raise anything.
                packed = pack(self._recorder.text(as_text(result)))[1]
                call.result = packed if len(packed) <= GRAPH_REPLY_BYTES else b""

    def end(self, part: Part, error: BaseException | None) -> None:
        """Take a part that has ended, once its usage is counted."""
        if self._recorder and (call := self._open.pop(part.scope, None)):
            if isinstance(error, GraphInterrupt | Suspended):  # It is recorded when it runs again.
                return
            call.ended_unix_ms = self._recorder.unix_ms()
            if error and not isinstance(error, GraphBubbleUp):
                call.error = error_line(error, self._replay.guard, has_place=False)
            if self._recorder.add_graph_call(call):
                self._replay.notes.add(BEGUN, digest_of(["recorded", call.name, call.begun_unix_ms]), {})
                write_notes_soon(self._scope)
