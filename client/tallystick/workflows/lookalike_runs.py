"""Keep `Agent.run` from continuing the run of another value. The nodes find a run by the JSON of its arguments."""

from __future__ import annotations

from contextlib import aclosing, suppress
from typing import Any

from tallystick._model.conversion import to_json
from tallystick.errors import Denied, NotFound
from tallystick.runs.lookalikes import classes_in, has_lookalikes, lookalike_run, other_class
from tallystick.workflows.arguments import Arguments, without_details
from tallystick.workflows.decorator import Workflow
from tallystick.workflows.store import WorkflowStore


async def check_no_lookalike_run(
    store: WorkflowStore, workflow: Workflow[Any], agent: str, arguments: Arguments
) -> None:
    """Raise `Conflict` if the newest unfinished run with this JSON has an argument of another class."""
    if not classes_in([*arguments.args, *arguments.kwargs.values()]):
        return
    allowed = {*workflow.classes()}
    if not has_lookalikes(allowed):  # Most workflows end here, and read nothing.
        return
    with suppress(Denied, NotFound):
        async with aclosing(store.unfinished_arguments(agent, workflow.name)) as texts:
            async for text in texts:
                stored: Any = await store.load(text)
                if to_json(without_details(stored)) != to_json(arguments.identity):
                    continue
                theirs, own = (classes_in(workflow.restored(each)) for each in (stored, arguments.to_store()))
                if "shapes" in stored and (other := other_class(theirs, own, allowed)):
                    raise lookalike_run(agent, workflow.name, other)
                return
