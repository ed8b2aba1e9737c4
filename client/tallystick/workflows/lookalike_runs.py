"""The nodes find a run by the JSON of its arguments, which says both too much and too little.

An equal dict may have its keys in another order, a class may have gained an optional field since the run began, and
another class may have the same JSON.
"""

from __future__ import annotations

from contextlib import aclosing, suppress
from typing import Any

from tallystick.errors import Denied, NotFound
from tallystick.runs.serialization.lookalikes import has_lookalikes, lookalike_run, other_class
from tallystick.workflows.arguments import Arguments, classes_of
from tallystick.workflows.decorator import Workflow
from tallystick.workflows.store import WorkflowStore


async def arguments_to_continue(
    store: WorkflowStore, workflow: Workflow[Any], agent: str, arguments: Arguments
) -> Arguments:
    """Return the arguments in the form by which `Agent.run` finds the newest unfinished run that has them.

    Raises:
        Conflict: that run has an argument of another class.
    """
    own = classes_of(arguments.details)
    allowed, formers = ({*workflow.classes()}, arguments.former_identities()) if own else (set(), {})
    if not (arguments.has_order_of_keys or formers or has_lookalikes(allowed)):  # Then nothing has to be read.
        return arguments
    with suppress(Denied, NotFound):
        async with aclosing(store.unfinished_arguments(agent, workflow.name)) as texts:
            async for text in texts:
                if same := arguments.as_stored(stored := await store.load(text), formers):
                    if own and (other := other_class(classes_of(stored), own, allowed)):
                        raise lookalike_run(agent, workflow.name, other)
                    return same
    return arguments
