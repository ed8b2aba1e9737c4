"""What an application lets its users do. `policy_auth.py` enforces it."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from tallystick._model.names import quote
from tallystick._util.signatures import signature
from tallystick.http import limits
from tallystick.workflows.tagging import Tagging, tagging_of

if TYPE_CHECKING:
    from tallystick._model.json import JSON
    from tallystick.runs.questions import Question
    from tallystick.workflows.decorator import Workflow

# Without a fixed first part, a user could choose an id such as "order", and would own the agents of that name.
_AGENTS: Final = re.compile(r"[A-Za-z0-9][\w.:@/-]*/\{user\}/(?:[\w.:@-]+/)*", re.ASCII)


class Policy:
    """What the users of an application may do over HTTP. Everything that it doesn't name is refused with 403.

    A user can list her agents, and read their newest states and the status and output of their runs. She gets no logs,
    events, results, error texts or names of workers.

    Example:
        policy = tallystick.http.Policy(
            user=lambda request: request.session.get("user"), agents="chat/{user}/", start={turn: ["text"]}
        )
        app.mount("/store", tallystick.http.create_app(client, allow=policy))

    Args:
        user: Gets Starlette's `Request`, and returns the user's id as a string, an integer or a UUID. If it returns
            None or "", the request is refused with 401. It may be `async`.
        agents: The prefix of a user's agents. `{user}` stands for her encoded id, and has a slash on each side.
        start: The workflows that she may start and retry, each with the parameters that she may set. If you give a
            workflow by its name, she has to pass its arguments by name too. A budget, tags and a priority from
            `with_options` apply to each of her runs. She can't set these herself, and sees none of them.
        cancel: The workflows whose runs she may cancel or interrupt.
        answer: Gets the request and a `Question` of one of her agents, and returns True if she may see and answer it.
            It may be `async`. She never gets a question that Tallystick itself asks. She can approve or reject a
            framework's tool call, but can't edit it or write its result. LangChain quotes her reason for a rejection
            to the model. Her answer must have the question's `tag`.
        send: Whether she may add messages to the inboxes of her agents.
        max_open_runs: While her agents have this many unfinished runs of the workflows in `start`, a further one is
            refused with 429. Each server process admits her starts one at a time, so N processes can exceed the limit
            by N - 1.
        max_body_bytes: The size of her largest request, at most 4 MiB. A larger one is refused with 413.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: `agents` doesn't keep users apart, a workflow lacks a parameter that `start` names, or a limit is
            out of range.
    """

    def __init__(
        self,
        *,
        user: Callable[[Any], object],
        agents: str,
        start: Mapping[Any, Collection[str]] | None = None,
        cancel: Collection[Workflow[Any] | str] = (),
        answer: Callable[[Any, Question], bool | Awaitable[bool]] | None = None,
        send: bool = False,
        max_open_runs: int = 10,
        max_body_bytes: int = limits.USER_BODY_BYTES,
    ) -> None:
        if not callable(user) or not (answer is None or callable(answer)) or not isinstance(send, bool):
            raise TypeError("in a Policy, user and answer must be functions, and send must be True or False")
        start = start or {}
        if not isinstance(start, Mapping) or any(isinstance(each, str) for each in (cancel, *start.values())):
            raise TypeError('a Policy takes workflows as in start={turn: ["text"]} and cancel=[turn]')
        if not _AGENTS.fullmatch(agents):
            raise ValueError(f'agents must be a prefix such as "chat/{{user}}/", with both slashes, not {agents!r}')
        if max_open_runs < 1:
            raise ValueError("max_open_runs must be at least 1")
        if not 0 < max_body_bytes <= limits.BODY_BYTES:
            raise ValueError(f"max_body_bytes must be between 1 and {limits.BODY_BYTES}")
        self.max_body_bytes = max_body_bytes
        self.user, self.agents, self.answer, self.send, self.max_open_runs = user, agents, answer, send, max_open_runs
        self.start = {_name_of(workflow): frozenset(names) for workflow, names in start.items()}
        # A declared budget comes from the worker, so that deploying the worker is enough to change it.
        changed = [each for each in start if not isinstance(each, str) and each.has_own_budget]
        self.budget_texts: dict[str, bytes] = {each.name: each.budget_text for each in changed}
        self.taggings = {_name_of(each): tagging_of(each) or Tagging() for each in start}
        self.cancel = frozenset(map(_name_of, cancel))
        self._positional = {_name_of(workflow): _positional(workflow, names) for workflow, names in start.items()}

    def prefix_of(self, user: object) -> str:
        """Return the prefix of a user's agents, such as "chat/auth0@7C123/" for the id "auth0|123".

        Raises:
            TypeError: The id is not a string, an integer or a UUID.
        """
        if isinstance(user, bool) or not isinstance(user, str | int | UUID):  # All users might have the same `str`.
            raise TypeError(f"the id of a user must be a string, an integer or a UUID, not {type(user).__name__}")
        return self.agents.format(user=quote(str(user), max_chars=limits.USER_ID_CHARS))

    def may_start(self, workflow: str, arguments: JSON) -> bool:
        """Return whether users may start a workflow with these arguments, given as `{"args": [], "kwargs": {}}`."""
        if workflow not in self.start or not isinstance(arguments, dict):
            return False
        args, kwargs, positional = arguments.get("args", []), arguments.get("kwargs", {}), self._positional[workflow]
        if not (isinstance(args, list) and isinstance(kwargs, dict)) or len(args) > len(positional):
            return False
        named = positional[: len(args)]
        return kwargs.keys().isdisjoint(named) and self.start[workflow].issuperset([*named, *kwargs])


def _name_of(workflow: Workflow[Any] | str) -> str:
    name = getattr(workflow, "name", workflow)
    if not isinstance(name, str):
        raise TypeError("a Policy needs workflows or their names: decorate the function with @tallystick.workflow")
    return name


def _positional(workflow: Workflow[Any] | str, allowed: Collection[str]) -> list[str]:
    """Return the parameters that `args` sets, after checking that the workflow takes the allowed ones."""
    if isinstance(workflow, str):
        return []
    _agent, *parameters = signature(workflow.function).parameters.values()
    unknown = set(allowed) - {each.name for each in parameters if each.kind is not each.VAR_POSITIONAL}
    if unknown and not any(each.kind is each.VAR_KEYWORD for each in parameters):
        raise ValueError(f"workflow {workflow.name} has no parameter {min(unknown)!r} that a user could set")
    return [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
