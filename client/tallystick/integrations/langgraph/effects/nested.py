"""Refuse an effect in a subgraph or a `@task` that may be made again by a retry of the node around it.

LangGraph numbers the subgraph runs and tasks that a node starts, and keeps counting when it retries the node. A retry
therefore looks like a further call, with a namespace and checkpoints of its own, and either may be what the program
means. So `once` is refused if another run or task of that node has used the name.

The first user of a name is stored in the effects' agent of the node, as `/nested/DIGEST`, because the two may be
executed by different processes.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

from tallystick import ops
from tallystick._client import Client
from tallystick._client_state.calls import calls_of
from tallystick._model.log import Consistency
from tallystick.errors import Invalid, NotFound, Reason
from tallystick.integrations.langgraph.saver.names import Place, digest, effects_agent


async def repeat_error(client: Client, checkpoints: list[tuple[Place, str]], own_ns: str, name: str) -> Invalid | None:
    """Record a name with each node around a task, and return an error if another of its runs or tasks came first.

    Args:
        checkpoints: those of the task's graph and of the graphs around it, outermost first.
        own_ns: the task's namespace, which has a part for each node, task and further subgraph run on the way to it.
    """
    inner = [*(place.ns for place, _ in checkpoints[1:]), own_ns]
    for (place, checkpoint_id), ns in zip(checkpoints, inner, strict=True):
        node, _, below = own_ns.removeprefix(place.ns).lstrip("|").partition("|")
        if not below:  # The node itself calls `once`.
            continue
        # With `checkpointer=True` a namespace has no task ids, so that of a deeper subgraph is the same in each run.
        user = digest(own_ns if "|" in ns and ":" not in ns else ns)[:32]
        agent, key = effects_agent(place.agent, checkpoint_id), digest(f"{node}|{name}")[:32]
        if await _first_user(client, agent, f"/nested/{key}", user) != user:
            return Invalid(
                f"the node {node.partition(':')[0]!r} uses the name {name!r} in more than one subgraph run or task, "
                "so this call of `once` did not run its effect. If the node or its tool was retried, retry the "
                "innermost node or task instead. If these are different effects, give each a name of its own",
                reason=Reason.EFFECT_IN_DOUBT,
                metadata={"field": "name"},
            )
    return None


def locked(client: Client, agent: str, name: str) -> AbstractAsyncContextManager[object]:
    """Return a lock of this client. The branch "" keeps it apart from that of a step, which an effect holds."""
    return calls_of(client).running_steps.hold((client.namespace, agent, "", name))


async def _first_user(client: Client, agent: str, path: str, user: str) -> object:
    async with locked(client, agent, path):
        try:
            return (await client.agent(agent).read(path=path, consistency=Consistency.LINEARIZABLE)).state
        except NotFound:
            await client.agent(agent).append(ops.set(path, user))
            return user
