"""Warn if a node may have handed model calls to a thread that no budget or limit sees."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any, Final

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.tracers.context import register_configure_hook

from tallystick._warnings import WarningCode
from tallystick.runs.current import CURRENT
from tallystick.runs.pitfalls import warn_once

_COUNTED_GRAPHS: Final[set[object]] = set()


@contextmanager
def watching_threads() -> Iterator[None]:
    """Watch the process's other threads while the block invokes a graph whose model calls have to be counted."""
    _register()
    _COUNTED_GRAPHS.add(token := object())
    try:
        yield
    finally:
        _COUNTED_GRAPHS.discard(token)


@cache
def _register() -> None:
    # A plain thread has no context, so only the default of a variable can reach it.
    handler: BaseCallbackHandler = _ForeignCalls()
    register_configure_hook(ContextVar("tallystick_foreign_threads", default=handler), inheritable=False)


class _ForeignCalls(BaseCallbackHandler):
    """Nothing says for which run such a thread works, so the warning goes only to the log."""

    run_inline = ignore_chain = ignore_agent = ignore_retriever = ignore_retry = ignore_custom_event = True
    ignore_chat_model = True

    def on_llm_end(self, *_: Any, **_event: Any) -> None:
        if _COUNTED_GRAPHS and CURRENT.get() is None and threading.current_thread() is not threading.main_thread():
            warn_once(
                "a model of LangChain was called on a thread that is not part of a run, so no budget or limit has "
                "counted that call. If a node has given this thread its work, let the node use the model's batch "
                "method, or LangChain's ContextThreadPoolExecutor",
                code=WarningCode.USAGE_UNCOUNTED,
            )
