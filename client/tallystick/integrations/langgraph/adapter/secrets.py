"""Keep secrets out of a graph's state. Unlike a step's result, a checkpoint can't get its secrets back."""

from __future__ import annotations

from collections.abc import Iterable

from langgraph.checkpoint.serde.types import TASKS

from tallystick._warnings import WarningCode
from tallystick.errors import Invalid, Reason
from tallystick.integrations.langgraph.saver import values
from tallystick.integrations.langgraph.saver.saver import TallystickSaver, parts_of
from tallystick.runs.run import Run
from tallystick.secrets.references import MARK_START


def check_secrets(run: Run, saver: TallystickSaver, writes: Iterable[tuple[str, object]]) -> Invalid | None:
    """Return the refusal of a task's output that has a secret. Any thread may call this."""
    if (guard := run.replay.guard) is None:
        return None
    of_saver = parts_of(saver).connection.guard
    for channel, value in writes:
        if of_saver is guard and channel in ("messages", TASKS):
            continue  # A model doesn't need the secrets in its messages, which a Send to a tool has too.
        blob = values.dump(saver.serde, value)
        if guard.redaction.value(blob) != blob:
            remedy = "Resolve it in the node that needs it"
            if of_saver is not guard:
                remedy += ". To redact it in messages, compile the graph without a checkpointer"
            message = f"a graph has put a secret into {channel!r}, but its checkpoints must not keep one. {remedy}"
            return Invalid(message, reason=Reason.GRAPH_NOT_DURABLE)
    return None


def check_tool_input(run: Run, label: str, text: str) -> None:
    """Check the arguments of a tool call, which may come from a checkpoint. Any thread may call this."""
    if run.replay.guard and f"{MARK_START}:" in text:
        run.warn(
            f"{label} gets a placeholder in place of a secret, because a graph's checkpoints don't keep secrets. Check "
            "what it has done with that, and let the tool resolve the secret itself",
            code=WarningCode.VALUE_DIFFERS,
        )
