"""What a request wants to touch, for the function that admits it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, TypeAlias

from tallystick._model.json import JSON
from tallystick.json_text import from_text
from tallystick.runs.questions import Question

Action: TypeAlias = Literal["read", "write", "start", "cancel", "retry", "send", "answer", "tag", "prioritize"]
Reads: TypeAlias = Literal[
    "", "agents", "state", "history", "log", "checkpoints", "events", "context", "runs", "run", "output", "questions"
]


@dataclass(frozen=True, slots=True)
class Need:
    """What a request wants to do. At most one of `agent`, `prefix` and `context` is set; none means all agents.

    Two needs are equal if their first five fields are.

    Attributes:
        action: "read" covers states, logs, checkpoints, runs, output, questions, contexts and watches. "write" appends
            or makes a checkpoint. "start", "cancel" and "retry" control runs, "send" adds a message to an inbox, and
            "answer" answers a question. A start with `tags` also needs "tag", and one with `priority` "prioritize".
        agent: the name of one agent, with all of its branches.
        prefix: a listing or a watch covers all agents whose names begin with this.
        context: the name of a context.
        workflow: with "start", the name of the workflow, or "" if the body has none.
        reads: with "read", what is read. "state" is the newest state, and "history" an earlier one. "log" and "events"
            include the results of steps, and "run" includes a run's arguments, result and error. A listing of runs
            with `values` needs both "runs" and "run".
        branch: the branch of a state, a log or checkpoints; otherwise "".
        run: the id of the run that is read, followed, cancelled or retried.
        run_workflow: the workflow of that run, or "" if there is no such run. A start with `"if_busy": "replace"`
            also needs a "cancel" that has this field and no `run`.
        force: whether a cancel ends the run without letting it clean up.
        question_id: with "answer", the id of the question.
        question: that question, or None if there is none.
        is_asked_by_tallystick: whether Tallystick itself asks it, to find out whether a step's effect has happened.
        tags: with "tag", those of the new run. With a listing of runs, those that it selects.
        priority: with "prioritize", that of the new run.
        body: with "start", the text of the request. `arguments` and `if_busy` parse it each time that you use them, so
            check the login first. If it is not JSON, they raise `Invalid`, which refuses the request with 400.
    """

    action: Action
    agent: str = ""
    prefix: str = ""
    context: str = ""
    workflow: str = ""
    # Functions that were written for 0.3.0 may compare a need with one that has only the fields above.
    reads: Reads = field(default="", compare=False)
    branch: str = field(default="", compare=False)
    run: str = field(default="", compare=False)
    run_workflow: str = field(default="", compare=False)
    force: bool = field(default=False, compare=False)
    question_id: str = field(default="", compare=False)
    question: Question | None = field(default=None, compare=False, repr=False)
    is_asked_by_tallystick: bool = field(default=False, compare=False)
    body: str = field(default="", compare=False, repr=False)
    tags: Mapping[str, str] = field(default_factory=dict, compare=False)
    priority: int = field(default=0, compare=False)

    @property
    def arguments(self) -> dict[str, JSON]:
        """The `args` and `kwargs` of a start. They are not validated yet, so each can be any JSON value."""
        given = self._members()
        return {"args": given.get("args", []), "kwargs": given.get("kwargs", {})}

    @property
    def if_busy(self) -> JSON:
        """That option of a start, not validated yet. "interrupt" cancels the agent's other runs."""
        return self._members().get("if_busy", "queue")

    def _members(self) -> dict[str, JSON]:
        given = from_text(self.body or "{}")
        return given if isinstance(given, dict) else {}

    def is_within(self, prefix: str) -> bool:
        """Return whether every agent and context that the request can touch has a name that begins with `prefix`.

        End the prefix with a separator: "chat/ann" would also cover "chat/anna".
        """
        return (self.agent or self.prefix or self.context).startswith(prefix)


Allow: TypeAlias = Callable[[Any, Need], bool | Awaitable[bool]]
"""Gets Starlette's `Request`, and decides whether it may do what it needs."""
