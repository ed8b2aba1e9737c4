"""Refuse code that calls a framework's model without an adapter, so that each replay would call it again.

Each framework that the program has imported is watched through its hooks. Pydantic AI shows only the first agent that
starts, and only afterwards, so its run gets a warning instead.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from typing import Any, Final

from tallystick._util.context_variables import setting
from tallystick._warnings import WarningCode
from tallystick.runs.current import CURRENT, FRAMEWORK_LOOPS
from tallystick.runs.scope import Scope
from tallystick.runs.unrecorded import refuse_repeated
from tallystick.workflows.suspension import Suspension

LANGCHAIN: Final = "LangChain"
OPENAI_AGENTS: Final = "the OpenAI Agents SDK"
PYDANTIC_AI: Final = "Pydantic AI"
REMEDIES: Final = {
    LANGCHAIN: "Call it in a graph with run_graph",
    OPENAI_AGENTS: "Call its agent with run_agent",
    PYDANTIC_AI: "Give its agent a TallystickDurability()",
}

_ON_CALL: Final[ContextVar[Callable[[str], None]]] = ContextVar("tallystick_on_model_call", default=lambda _name: None)
_HANDLER: Final[ContextVar[object]] = ContextVar("tallystick_langchain_handler", default=None)


class DirectModelCalls:
    """Watches whether a workflow calls a model outside steps and adapters.

    Attributes:
        captured: what Pydantic AI's `capture_run_conversation` has yielded, until an agent has started in it.
    """

    def __init__(self, suspension: Suspension) -> None:
        self._suspension = suspension
        self.captured: Any = None

    def watching(self) -> AbstractContextManager[object]:
        """Watch the tasks and threads that the block starts. Only the task of the execution may call this."""
        _ON_CALL.set(_refuse_if_direct)
        _HANDLER.set(_watch_frameworks())
        capture = getattr(sys.modules.get("pydantic_ai"), "capture_run_conversation", None)
        return self._capturing(capture) if capture else nullcontext()

    @contextmanager
    def _capturing(self, capture: Callable[[], AbstractContextManager[object]]) -> Iterator[None]:
        with capture() as self.captured:
            yield

    def check_captured(self, scope: Scope) -> None:
        """Call this before one of the run's calls begins or ends. A reply that came between calls isn't stored."""
        if self.captured and (conversation := self.captured.conversation) is not None:
            self.captured, new = None, conversation.messages[conversation.new_message_index :]
            if not self._suspension.calls and any(each.kind == "response" for each in new):
                scope.run.replay.notes.warn(_warning(scope), code=WarningCode.USAGE_UNCOUNTED)


def _refuse_if_direct(framework: str) -> None:
    """Take a model call of the running code."""
    if (scope := CURRENT.get()) and scope.run.workflow and not (scope.inside or FRAMEWORK_LOOPS.get()):
        refuse_repeated(
            scope,
            f"a call of a model of {framework} without an adapter",
            f"{REMEDIES[framework]}, or move it into a step",
        )


def _warning(scope: Scope) -> str:
    return (
        f"workflow {scope.run.workflow} calls a model of {PYDANTIC_AI} without an adapter, so a replay can repeat that "
        f"call and its tools, unless they are steps. {REMEDIES[PYDANTIC_AI]}, or move the call into a step"
    )


@contextmanager
def reporting_models(on_call: Callable[[str], None]) -> Iterator[None]:
    """Pass the framework's name to a function whenever a model of LangChain replies or an agent of OpenAI starts."""
    with setting(_ON_CALL, on_call), setting(_HANDLER, _watch_frameworks()):
        yield


def _watch_frameworks() -> object:
    """Hook into the frameworks that the program has imported, and return the value for `_HANDLER`."""
    if hasattr(sys.modules.get("agents.run"), "set_default_agent_runner"):
        watch_runner()
    return _langchain_handler() if "langchain_core" in sys.modules else None


@cache
def _langchain_handler() -> object:
    def on_llm_end(*_: object, **_event: object) -> None:
        if not CURRENT.is_narrowed:  # `run_graph` counts all of LangChain's calls.
            _ON_CALL.get()(LANGCHAIN)

    import_module("langchain_core.tracers.context").register_configure_hook(_HANDLER, inheritable=True)
    members = {
        "run_inline": True,
        "raise_error": True,
        "ignore_chain": True,
        "ignore_chat_model": True,
        "on_llm_end": on_llm_end,
    }
    return type("DirectModelCalls", (import_module("langchain_core.callbacks").BaseCallbackHandler,), members)()


@cache
def watch_runner() -> None:
    """Wrap the default runner of OpenAI's SDK. A trace processor would see nothing while tracing is off."""

    def watched(method: str) -> object:
        def call(_runner: object, *args: object, **options: object) -> Any:
            _ON_CALL.get()(OPENAI_AGENTS)
            return getattr(inner, method)(*args, **options)

        return call

    inner = (sdk := import_module("agents.run")).get_default_agent_runner()
    methods = {name: watched(name) for name in ("run", "run_sync", "run_streamed")}
    sdk.set_default_agent_runner(type("DirectModelCalls", (sdk.AgentRunner,), methods)())
