"""What the hooks of `TallystickDurability` and its steps share during one run of an agent."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import Any, Final, cast

from pydantic_ai import (
    RunContext,
)
from pydantic_ai.messages import (
    ModelResponse,
    ToolCallPart,
)

from tallystick._model.json import JSON
from tallystick.integrations._adapter.ends import saves_cut_turn
from tallystick.integrations._adapter.errors import is_cancelled
from tallystick.integrations._adapter.loop import DECLINED, Loop
from tallystick.integrations._adapter.reply_text import ReplyText
from tallystick.integrations.pydantic_ai._stamps import restore_stamps
from tallystick.integrations.pydantic_ai._turns import OpenTurn, Outcome
from tallystick.workflows.execution import Execution

KEY: Final = "tallystick_key"


@dataclass
class AgentRun:
    """The state of one run of an agent. `RUNNING` has that of the innermost one."""

    id: str | None
    loop: Loop
    streams: bool
    has_wrapped_node: bool = False
    is_run_stream: bool = False
    has_tool_calls: bool = False
    is_unchecked: bool = False
    """A hook or validator has yet to pass the last reply."""
    is_prompt_checked: bool = False
    has_time_limit: bool = False
    """Pydantic AI times the run or its current request, with a clock that a suspension would reset."""
    is_suspended: bool = False
    is_polling: bool = False
    """Pydantic AI has waited since the last reply, which was suspended. So the next request only polls a job."""
    replies: Counter[int] = field(default_factory=Counter)
    """For each step of the agent, how many requests have got a reply. A hook or a paused reply can lead to several."""
    asks_twice: str = ""
    """The name of a tool that has raised `ApprovalRequired` although it had an approval."""
    final_reply: ModelResponse | None = None
    text: ReplyText | None = None
    """That of the last reply, while a hook or validator can still change or reject it."""
    outcomes: dict[str, Callable[[], Outcome | None]] = field(default_factory=dict)
    """By their ids, what the last reply's tool calls have returned or raised. Only a cut turn has to decode that."""
    unhooked: dict[str, str] = field(default_factory=dict)
    """By their ids, the `repr` of those outcomes before any hook could change them. It is empty without hooks."""
    tool_places: dict[str, JSON] = field(default_factory=dict)
    """By their ids, the places of the last reply's tool calls that the agent has reached."""

    def withdraw_unchecked(self) -> None:
        """Take the last reply out of the output unless its checks have passed it."""
        if self.text and self.is_unchecked:
            self.text.withdraw()

    def leave_to(self, turn: OpenTurn | None, error: BaseException) -> None:
        """Let the block of `store.turn` save this unfinished run, unless it belongs to another conversation."""
        if turn and any(each.run_id == self.id for each in turn.new_messages()):
            turn.loop, turn.complete = self.loop, partial(_complete, turn, self)
            turn.failure = error if isinstance(error, Exception) else None
            self.loop.unsaved.will_be_saved = saves_cut_turn(self.loop.scope)


RUNNING: Final[ContextVar[AgentRun | None]] = ContextVar("tallystick_pydantic_ai_loop", default=None)


def loop_of(name: str, ctx: RunContext[Any]) -> Loop:
    """The operations that other capabilities make before and after a loop belong to one with the count 0."""
    if (running := RUNNING.get()) is not None and running.id == ctx.run_id:
        return running.loop
    return Loop(name, [name, str((ctx.metadata or {}).get(KEY, "")), 0])


def place_of(ctx: RunContext[Any], call_id: str | None) -> JSON:
    """Return the number of the model call, with the position of a tool call in its reply."""
    if call_id is None:
        return ctx.run_step
    calls = last_calls(ctx)
    return [ctx.run_step, next((at for at, call in enumerate(calls) if call.tool_call_id == call_id), call_id)]


def last_calls(ctx: RunContext[Any]) -> list[ToolCallPart]:
    """Return the tool calls of the last reply."""
    return next((each.tool_calls for each in reversed(ctx.messages) if isinstance(each, ModelResponse)), [])


def restore_requests(loop: Loop, ctx: RunContext[Any]) -> None:
    """Give the requests that follow the last reply the times of the first execution."""
    requests = takewhile(lambda each: each.kind == "request", reversed(ctx.messages))
    restore_stamps(loop, ctx.run_step, requests, "timestamp")


async def _complete(turn: OpenTurn, running: AgentRun) -> None:
    """Complete a cancelled turn before it is saved. That write would wait for the same threads.

    `wrap_run` can't do this, since without a stream the tools get the cancel only after that hook has ended.
    """
    turn.is_unchecked, turn.is_prompt_checked = running.is_unchecked, running.is_prompt_checked
    if not ((scope := running.loop.scope) and saves_cut_turn(scope)):
        return
    await running.loop.collect_outcomes()
    if is_cancelled(scope):
        turn.reply = running.final_reply
        if not scope.inside:
            await cast("Execution", scope.run.execution).cancellation.wait_for_threads(is_cleanup=True)
    for id_, place in running.tool_places.items():
        known, text = running.outcomes.get(id_, lambda: None)(), running.loop.missing_result(place)
        turn.outcomes[id_] = known or (text, "denied" if text == DECLINED else "interrupted")
