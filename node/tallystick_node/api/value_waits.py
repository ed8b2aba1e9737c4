"""The part of `WorkflowService` that serves `agent.wait_for`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from tallystick.v1 import workflow_pb2 as pb
from tallystick_node.core import checks, limits
from tallystick_node.core.json_values import canonical_json, check_pointer
from tallystick_node.core.workflows.conditions import Condition
from tallystick_node.services.value_changes import BETWEEN_COMPARISONS_S, ValueChanges
from tallystick_node.services.workflow_changes import WorkflowChanges


def condition_of(message: pb.ValueCondition) -> Condition:
    """Return a client's condition, or raise `Invalid`."""
    checks.check_name("name", message.name)
    if message.branch:
        checks.check_name("branch", message.branch)
    check_pointer(message.path)
    checks.check_bytes("digest", message.digest, limits.RUN_LABEL_BYTES)
    digest = message.digest.hex()
    return Condition(message.name, message.branch, message.path, digest, message.differs, message.has_existed)


def message_of(text: str) -> pb.ValueCondition:
    fields = Condition.of(text)._asdict()
    return pb.ValueCondition(digest=bytes.fromhex(fields.pop("digest")), **fields)


async def compare(values: ValueChanges, request: pb.ValueRequest, timeout_s: float) -> pb.CompareValueResponse:
    checks.check_name("namespace", request.namespace)
    condition = condition_of(request.condition)
    content = await values.read(condition.source(request.namespace), [condition], timeout_s)
    value = canonical_json(content.value_at(condition.path)) if content.meets(condition) else b""
    checks.check_bytes("the awaited value", value, limits.RUN_VALUE_BYTES)
    return pb.CompareValueResponse(exists=content.exists, value=value)


async def watch(values: ValueChanges, changes: WorkflowChanges, request: pb.ValueRequest) -> AsyncGenerator[bool]:
    """Yield False whenever the client needs a sign of life, and True once it should compare again."""
    checks.check_name("namespace", request.namespace)
    condition, changed = condition_of(request.condition), asyncio.Event()
    source = condition.source(request.namespace)
    subject = source.namespace, f"values of {source.name}"  # No agent has such a name.

    def notify() -> None:
        changed.set()
        changes.wake(subject)

    with values.listening(source, notify):
        while not (await values.read(source, [condition])).wakes(condition):
            yield False
            await asyncio.sleep(BETWEEN_COMPARISONS_S)
            while not changed.is_set():
                if await changes.wait(subject):
                    yield False
            changed.clear()
    yield True
