"""A blocking step can raise `CancelledError` by itself, as `asyncio.run` does if its task is cancelled."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

import tallystick

CALLS = []


@tallystick.step
def stream():
    CALLS.append("stream")
    raise asyncio.CancelledError


@tallystick.workflow
def streaming(agent):
    with suppress(asyncio.CancelledError):
        stream()
    agent.ask("Continue?", as_type=str, timeout_s=0)


@pytest.mark.slow
def test_a_replay_does_not_repeat_the_step(tmp_path):
    with tallystick.sync.connect(tmp_path / "store") as client:
        with pytest.raises(TimeoutError):
            client.agent("a").run(streaming)
        (question,) = client.questions()
        client.answer(question.id, "yes")
        client.agent("a").run(streaming)
    assert CALLS == ["stream"]
