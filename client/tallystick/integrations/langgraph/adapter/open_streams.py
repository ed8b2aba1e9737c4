"""Find the model calls whose streams the running code has opened and not finished. They can't end while it waits."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from typing import Any, Final, NamedTuple
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.runnables.config import var_child_runnable_config

_BEGUN: Final[ContextVar[tuple[UUID, ...]]] = ContextVar("tallystick_graph_begun", default=())
"""The open runs that the code of this context has begun. A generator sets this in the context of its reader."""


class _Open(NamedTuple):
    id: UUID
    parent: UUID | None
    number: int


class OpenStreams(BaseCallbackHandler):
    """Code that continues while a chain or a model that it has called is still open must be reading its stream."""

    run_inline = ignore_custom_event = ignore_retry = True

    def __init__(self) -> None:
        self._open: dict[UUID | None, _Open] = {}
        self._numbers = itertools.count()

    def among(self, calls: Iterable[UUID], caller: UUID | None = None) -> list[UUID]:
        """Return those of the calls that belong to a stream of the running code. `caller` is its run, if known."""
        callbacks = (var_child_runnable_config.get() or {}).get("callbacks")
        around = [*self._with_ancestors(caller or getattr(callbacks, "parent_run_id", None))]
        # A chain's `batch` also begins several runs in one context, but all of them before their first model call.
        numbers = [math.inf, *(each.number for each in around)]
        entered = dict(zip((each.id for each in around), numbers, strict=False))  # When this code's run in it began.
        streams = {
            each.id: entered[each.parent]
            for each in map(self._open.get, _BEGUN.get())
            if each and each.parent in entered and each.id not in entered
        }

        def is_in_stream(call: UUID) -> bool:
            runs = [*self._with_ancestors(call)]
            return any(runs[0].number < streams.get(each.id, -1) for each in runs)

        return [*filter(is_in_stream, [*calls])] if streams else []  # Another thread may change them.

    def _with_ancestors(self, run_id: UUID | None) -> Iterator[_Open]:
        while run := self._open.get(run_id):
            yield run
            run_id = run.parent

    def _begin(self, *_: Any, run_id: UUID, parent_run_id: UUID | None = None, **_event: Any) -> None:
        self._open.setdefault(run_id, _Open(run_id, parent_run_id, next(self._numbers)))
        _BEGUN.set((*(each for each in _BEGUN.get() if each in self._open), run_id))

    def _end(self, *_: Any, run_id: UUID, **_event: Any) -> None:
        self._open.pop(run_id, None)

    on_chain_start = on_llm_start = on_chat_model_start = on_tool_start = on_retriever_start = _begin
    on_chain_end = on_llm_end = on_tool_end = on_retriever_end = _end
    on_chain_error = on_llm_error = on_tool_error = on_retriever_error = _end
