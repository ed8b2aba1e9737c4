"""Half an emoji in any text argument of any public method raises `Invalid`, not an error of Python or protobuf."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Callable, Iterator

from tallystick import Mutation, RetentionPolicy, TallystickError, ops
from tallystick.steps import StepError
from tallystick.testing import SimCluster

CUT = "state of \ud83d"  # also has the form of a subject
TEXTS = {"str": CUT, "At": CUT, "Sequence[str]": [CUT], "Iterable[str]": [CUT]}
VALID: dict[str, object] = {
    "subject": "state",
    "mutations": [Mutation.of(ops.set("/a", 1))],
    "effect": lambda: 1,
    "error": StepError("E", "failed"),
    "policy": RetentionPolicy(),
    **dict.fromkeys(("state", "members", "schema", "value"), {"type": "object"}),  # noqa: RUF024 - never changed
}
"""Required arguments, by name. Others get "x" or 1."""


def calls_of(handle: object) -> Iterator[tuple[str, Callable[..., object], inspect.BoundArguments]]:
    for name, _ in inspect.getmembers(type(handle), inspect.isfunction):
        method = getattr(handle, name)
        signature = inspect.signature(method)
        required = {
            each.name: VALID.get(each.name, "x" if "str" in str(each.annotation) else 1)
            for each in signature.parameters.values()
            if each.default is each.empty and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
        }
        if "operations" in signature.parameters:
            required["operations"] = (ops.set("/a", 1),)
        for each in signature.parameters.values():
            kinds = set(str(each.annotation).split(" | "))
            if not name.startswith("_") and "Path" not in str(kinds):
                for kind in kinds & TEXTS.keys():
                    bound = inspect.BoundArguments(signature, {**required, each.name: TEXTS[kind]})
                    yield f"{type(handle).__name__}.{name}({each.name})", method, bound


async def finish(result: object) -> None:
    if inspect.isasyncgen(result):
        async with contextlib.aclosing(result):
            await anext(result, None)
    elif inspect.isawaitable(result):
        await result
    elif isinstance(result, contextlib.AbstractAsyncContextManager):
        async with result:
            pass


def test_no_method_fails_with_another_error() -> None:
    tried: list[str] = []
    wrong: list[str] = []

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("x")
            await agent.update({"a": 0})
            await client.create_context("x")
            await client.team().checkpoint("x")
            for handle in (
                client, agent, agent.history, agent.steps, client.team(), client.transaction(), client.members,
                client.schemas, client.retention, client.payloads, client.stored_context("x"),
            ):  # fmt: skip
                for place, method, bound in calls_of(handle):
                    tried.append(place)
                    try:
                        await asyncio.wait_for(finish(method(*bound.args, **bound.kwargs)), 5)
                    except TallystickError, TimeoutError:
                        pass
                    except (UnicodeError, TypeError) as error:
                        wrong.append(f"{place}: {error!r}")

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario)
    assert len(tried) > 100
    assert not wrong, "\n".join(wrong)
