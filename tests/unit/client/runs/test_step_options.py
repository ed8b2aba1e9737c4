"""What `tallystick.step` refuses when it decorates, and what a step is outside a run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import pytest

import tallystick
from tallystick import Invalid
from tallystick.runs import step_function
from tallystick.runs.retry import RetryPolicy


@pytest.fixture(autouse=True)
def _own_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(step_function, "_names", {})


def send(ticket: int, answer: str) -> str:
    return f"{ticket}:{answer}"


def keyed(ticket: int, *, effect_key: str) -> str:
    return effect_key


def numbers() -> Iterator[int]:
    yield 1


@pytest.mark.parametrize(
    ("function", "options", "why"),
    [
        (send, {"once_per": "ticket"}, "no name"),
        (send, {"timeout_s": 5}, "only an `async def`"),
        (send, {"timeout_s": 0}, "timeout_s"),
        (send, {"backoff": "1s"}, "backoff"),
        (send, {"retry_on": "ConnectionError"}, "retry_on"),
        (send, {"retry_on": [ValueError, KeyboardInterrupt]}, "retry_on"),
        (send, {"name": "send", "once_per": "tickets"}, "no parameter tickets"),
        (keyed, {"name": "send", "once_per": ["ticket", "effect_key"]}, "no parameter effect_key"),
        (send, {"name": "two words"}, "two words"),
        (send, {"name": ""}, "1 to 60"),
        (send, {"attempts": 0}, "attempts"),
        (numbers, {}, "generator"),
        (lambda text: text, {}, "lambda"),
    ],
)
def test_options_that_do_not_fit_are_refused(function: Callable[..., Any], options: dict[str, Any], why: str) -> None:
    with pytest.raises(Invalid, match=why):
        tallystick.step(**options)(function)


def test_a_name_belongs_to_one_function() -> None:
    tallystick.step(name="answer", once_per="ticket")(send)
    tallystick.step(name="answer", once_per="ticket")(send)  # the same one, as after a reload
    with pytest.raises(Invalid, match="another step"):
        tallystick.step(name="answer", once_per="ticket")(keyed)


def test_a_call_is_what_the_function_gets() -> None:
    def formal(text: str, tone: str = "formal") -> None: ...
    def casual(text: str, tone: str = "casual") -> None: ...

    digests = [
        step_function.step_function(function, name=None, once_per=(), attempts=None).call(args, kwargs).digest
        for function, args, kwargs in [
            (formal, ("a",), {}),
            (formal, ("a", "formal"), {}),
            (formal, (), {"tone": "formal", "text": "a"}),
            (casual, ("a",), {}),
        ]
    ]
    assert len(set(digests[:3])) == 1 and digests[3] != digests[0]


async def test_outside_a_run_only_the_plain_function_can_be_called() -> None:
    assert tallystick.step(send).plain(7, answer="yes") == "7:yes"
    assert tallystick.step(name="pay", once_per="ticket")(keyed).plain(7, effect_key="k") == "k"

    @tallystick.step
    async def later(text: str) -> str:
        """Waits."""
        return text

    with pytest.raises(tallystick.Invalid, match=tallystick.Reason.OUTSIDE_RUN):
        await later("a")
    assert await later.plain("a") == "a"
    assert (later.__name__, later.__doc__) == ("later", "Waits.")  # type: ignore[attr-defined]


def test_pauses_have_limits() -> None:
    error, rng = ConnectionError(), Random(1)
    assert RetryPolicy(retry_on=lambda _: 1e9).pause_s(error, 1, rng) == 3600
    assert RetryPolicy(backoff=lambda _: -1).pause_s(error, 1, rng) == 0
    assert 30 <= (RetryPolicy(attempts=10_000).pause_s(error, 5000, rng) or 0) <= 60
