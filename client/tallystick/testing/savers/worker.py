"""The process that opens a saver, and runs the graph as it is asked through a pipe.

It sends `("node", name)` when a node begins, and `("done", value)` or `("error", text)` once for its start and once for
each request.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import queue
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any, Final, Literal

from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.types import Command

from tallystick.testing.savers import graph

RELEASE: Final = "release"
CLOSE: Final = "close"

_ERROR_CHARS: Final = 200
_HISTORY_MAX: Final = 1000


@dataclass(frozen=True, slots=True)
class Run:
    """Run the graph: a new `turn`, an `answer` to its question, or else the rest of the last turn.

    Attributes:
        hold_at: this node waits for `RELEASE`.
        durability: None is LangGraph's default.
    """

    thread: str
    turn: str | None = None
    answer: str | None = None
    hold_at: str | None = None
    durability: Literal["sync"] | None = None


@dataclass(frozen=True, slots=True)
class Read:
    """Read a thread; the answer is a `Seen`."""

    thread: str


@dataclass(frozen=True, slots=True)
class Seen:
    """The newest state of a thread, whether it has a question, and the ids of all its checkpoints."""

    entries: list[str]
    is_asking: bool
    checkpoints: list[str]


def serve(open_saver: Callable[[], object], pipe: Connection, environment: Mapping[str, str]) -> None:
    """Serve requests until `CLOSE`. The process ends at once if the other end of the pipe is closed."""
    os.environ.clear()  # it is that of the time when the first process was started
    os.environ.update(environment, LANGSMITH_TRACING="false", LANGSMITH_TRACING_V2="false")
    os.environ.update(LANGCHAIN_TRACING_V2="false")
    worker = _Worker(pipe)
    try:
        opened = open_saver()
        is_only_async = hasattr(opened, "__aenter__") and not hasattr(opened, "__enter__")
        if is_only_async or inspect.isawaitable(opened):
            asyncio.run(worker.serve_async(opened))
        else:
            worker.serve_blocking(opened)
    except Exception as error:  # noqa: BLE001 - any error of the saver is a result
        worker.send("error", _describe(error))
    else:
        worker.send("done", None)


class _Worker:
    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe
        self._sending = threading.Lock()
        self._requests: queue.SimpleQueue[Run | Read | None] = queue.SimpleQueue()  # one at a time
        self._released = threading.Event()
        self._hold_at: str | None = None
        threading.Thread(target=self._receive, daemon=True).start()

    def send(self, kind: str, value: object) -> None:
        with self._sending:
            self._pipe.send((kind, value))

    def serve_blocking(self, opened: Any) -> None:
        with opened if hasattr(opened, "__enter__") else contextlib.nullcontext(opened) as entered:
            compiled = self._build(opened, entered)
            while (request := self._requests.get()) is not None:
                config: Any = {"configurable": {"thread_id": request.thread}}
                try:
                    if isinstance(request, Read):
                        history = list(compiled.get_state_history(config, limit=_HISTORY_MAX))
                        self.send("done", _seen(compiled.get_state(config), history))
                    else:
                        compiled.invoke(self._begin(request), config, durability=request.durability)
                        self.send("done", None)
                except Exception as error:  # noqa: BLE001
                    self.send("error", _describe(error))

    async def serve_async(self, opened: Any) -> None:
        opened = await opened if inspect.isawaitable(opened) else opened
        async with opened if hasattr(opened, "__aenter__") else contextlib.nullcontext(opened) as entered:
            compiled = self._build(opened, entered)
            while (request := await asyncio.to_thread(self._requests.get)) is not None:
                config: Any = {"configurable": {"thread_id": request.thread}}
                try:
                    if isinstance(request, Read):
                        history = [each async for each in compiled.aget_state_history(config, limit=_HISTORY_MAX)]
                        self.send("done", _seen(await compiled.aget_state(config), history))
                    else:
                        await compiled.ainvoke(self._begin(request), config, durability=request.durability)
                        self.send("done", None)
                except Exception as error:  # noqa: BLE001
                    self.send("error", _describe(error))

    def _build(self, opened: object, entered: object) -> Any:
        # The `__enter__` of some savers returns something else.
        saver = entered if isinstance(entered, BaseCheckpointSaver) else opened
        if not isinstance(saver, BaseCheckpointSaver):
            raise TypeError(f"open_saver must give a LangGraph saver, not {type(entered).__name__}")
        compiled = graph.build(saver, self._on_node)
        self.send("done", None)
        return compiled

    def _begin(self, run: Run) -> object:
        """Return the input of the graph."""
        self._hold_at = run.hold_at
        self._released.clear()
        if run.turn is not None:
            return {"turn": run.turn, "entries": [run.turn]}
        return None if run.answer is None else Command(resume=run.answer)

    def _on_node(self, name: str) -> None:
        self.send("node", name)
        if name == self._hold_at:
            self._released.wait()

    def _receive(self) -> None:
        while True:
            try:
                message = self._pipe.recv()
            except EOFError, OSError:
                os._exit(1)
            if message == RELEASE:
                self._released.set()
            else:
                self._requests.put(None if message == CLOSE else message)


def _seen(state: Any, history: list[Any]) -> Seen:
    checkpoints = [each.config["configurable"]["checkpoint_id"] for each in history]
    return Seen(list(state.values.get("entries", ())), bool(state.interrupts), checkpoints)


def _describe(error: Exception) -> str:
    first_line = str(error).strip().partition("\n")[0][:_ERROR_CHARS]
    return f"{type(error).__name__}: {first_line}" if first_line else type(error).__name__
