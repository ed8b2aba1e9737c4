"""`Agent.continue_as`: what the code raises to end one link of a chain. The nodes keep a chain as one run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

from tallystick._model.json import JSON
from tallystick.errors import Invalid
from tallystick.workflows.decorator import Workflow, stored_call
from tallystick.workflows.tagging import tagging_of


class Continued(BaseException):
    """Unwinds a workflow that has called `Agent.continue_as`, so don't catch it.

    Attributes:
        workflow: the successor, or its name.
        name, arguments: the successor's call as it is stored.
    """

    def __init__(
        self, workflow: Workflow[Any] | str, args: Sequence[object], kwargs: Mapping[str, object], trace: JSON
    ) -> None:
        if tagging_of(workflow) or (isinstance(workflow, Workflow) and workflow is not workflow.declared):
            raise Invalid(
                "agent.continue_as takes a workflow without options, since a chain keeps the options of its start",
                metadata={"field": "workflow"},
            )
        self.workflow = workflow
        self.name, arguments = stored_call(workflow, args, kwargs)
        self.arguments = arguments.in_trace(trace).to_store()
        super().__init__(f"the run continues as {self.name}")


def continued_by(error: BaseException | None) -> Continued | None:
    """Return the `Continued` that has ended a function or a block by itself. A `TaskGroup` wraps it in a group."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error if isinstance(error, Continued) else None


def refuse_caught(successor: Continued) -> NoReturn:
    """Refuse the result of a function that has called `continue_as`, since its work isn't done."""
    raise Invalid(
        f"the workflow has returned after it had called agent.continue_as({successor.name}). That call raises a "
        "BaseException, which must leave the function, so don't catch it"
    )
