"""Warn if a graph's state gets a secret. Unlike a step's result, a checkpoint can't get its secrets back."""

from __future__ import annotations

from collections.abc import Iterable

from langgraph.checkpoint.serde.types import TASKS

from tallystick.integrations.langgraph import values
from tallystick.integrations.langgraph.saver import TallystickSaver, parts_of
from tallystick.runs.run import Run
from tallystick.secrets.references import MARK_START


def check_secrets(run: Run, saver: TallystickSaver, writes: Iterable[tuple[str, object]]) -> None:
    """Check the output of a task. Any thread may call this."""
    if (guard := run.replay.guard) is None:
        return
    of_saver = parts_of(saver).connection.guard
    for channel, value in writes:
        if of_saver is guard and channel in ("messages", TASKS):
            continue  # A model doesn't need the secrets in its messages, which a Send to a tool has too.
        blob = values.dump(saver.serde, value)
        if guard.redaction.value(blob) == blob:
            continue
        if of_saver and of_saver.redaction.value(blob) != blob:
            run.warn(
                f"a graph has put a secret into {channel!r}. Its checkpoints don't keep that secret, so it is missing "
                "after an interrupt or a restart. Resolve it in the node that needs it"
            )
        else:
            run.warn(
                f"a graph has stored a secret in {channel!r}, because the client of its saver doesn't know that "
                "secret. Rotate it, and compile the graph without a checkpointer, so that it uses the worker's client"
            )


def check_tool_input(run: Run, label: str, text: str) -> None:
    """Check the arguments of a tool call, which may come from a checkpoint. Any thread may call this."""
    if run.replay.guard and f"{MARK_START}:" in text:
        run.warn(
            f"{label} gets a placeholder in place of a secret, because a graph's checkpoints don't keep secrets. Check "
            "what it has done with that, and let the tool resolve the secret itself"
        )
