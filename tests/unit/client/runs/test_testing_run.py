"""`tallystick.testing.run`: an agent's function in a test, without a store."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from pydantic import BaseModel

import tallystick
from tallystick import Invalid
from tallystick.runs import step_function
from tallystick.testing import run


@pytest.fixture(autouse=True)
def _own_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(step_function, "_names", {})


class Answer(BaseModel):
    text: str


class Counts(BaseModel):
    total: int = 0


class Flaky:
    """A model that fails some times first."""

    def __init__(self, failures: int, error: type[Exception] = ConnectionError) -> None:
        self.left, self.error, self.calls = failures, error, 0

    def __call__(self, text: str) -> str:
        self.calls += 1
        if self.left:
            self.left -= 1
            raise self.error(text)
        return text.upper()


def test_the_program_of_a_support_agent() -> None:
    model, sent = Flaky(2), []

    @tallystick.step(attempts=5)
    def draft(text: str) -> str:
        return model(text)

    @tallystick.step(name="answer", once_per="ticket")
    def send(ticket: int, answer: str, *, effect_key: str) -> None:
        sent.append((ticket, answer, len(effect_key)))

    def support(agent: Any, tickets: list[dict[str, Any]]) -> int:
        for ticket in tickets:
            if send.done(ticket["id"]):
                continue
            answer = draft(ticket["text"])
            if ticket["id"] != 2 or agent.ask(f"Send to ticket {ticket['id']}? {answer}"):
                send(ticket["id"], answer)
        return len(sent)

    tickets = [{"id": number, "text": text} for number, text in [(1, "a"), (2, "b"), (1, "a"), (3, "c")]]
    assert run(support, tickets, answers={"ticket 2?": False}) == 2
    assert sent == [(1, "A", 32), (3, "C", 32)]
    assert model.calls == 5
    with pytest.raises(LookupError, match="ticket 2"):
        run(support, tickets)


async def test_the_same_with_coroutines() -> None:
    @tallystick.step
    async def draft(text: str) -> str:
        return text.upper()

    @tallystick.step(name="answer", once_per="ticket")
    async def send(ticket: int, answer: str) -> None: ...

    async def support(agent: Any, ticket: int) -> tuple[bool, object]:
        with pytest.raises(TypeError, match="awaited"):
            assert not send.done(ticket)
        before = await send.done(ticket)
        await send(ticket, await draft("a"))
        asked = await agent.ask("Which?", response_schema={"type": "integer"})
        return not before and await send.done(ticket), asked

    assert await run(support, 7, answers=lambda question: 5) == (True, 5)
    with pytest.raises(Invalid):
        await run(support, 7, answers={"Which?": "x"})


async def test_plain_functions_in_async_code_run_in_threads() -> None:
    model = Flaky(1)

    @tallystick.step(attempts=5)
    def draft(text: str) -> str:
        return model(text)

    async def support(agent: object) -> list[str]:
        with pytest.raises(RuntimeError, match="to_thread"):
            draft("a")
        return await asyncio.gather(*(asyncio.to_thread(draft, text) for text in "abc"))

    assert await run(support) == ["A", "B", "C"]
    assert model.calls == 4


@pytest.mark.parametrize(
    ("error", "attempts"), [(ValueError, 5), (TimeoutError, 5), (TypeError, 1), (AttributeError, 1), (Invalid, 1)]
)
def test_errors_of_the_program_are_raised_at_once(error: type[Exception], attempts: int) -> None:
    model = Flaky(9, error)

    @tallystick.step(attempts=5)
    def draft(text: str) -> str:
        return model(text)

    with pytest.raises(error):
        run(lambda agent: draft("a"))
    assert model.calls == attempts


def test_an_outer_step_does_not_repeat_the_attempts_of_an_inner_one() -> None:
    model = Flaky(99)

    @tallystick.step(attempts=5)
    def inner() -> str:
        return model("a")

    @tallystick.step(attempts=5)
    def outer() -> str:
        return inner()

    with pytest.raises(ConnectionError):
        run(lambda agent: outer())
    assert model.calls == 5


def test_what_an_attempt_has_paid_the_next_one_has() -> None:
    model, orders = Flaky(0), Flaky(2)

    @tallystick.step
    def pay(text: str) -> str:
        return model(text)

    @tallystick.step(attempts=5)
    def order() -> list[str]:
        return [pay("a"), pay("a"), orders("b")]

    assert run(lambda agent: [order(), order()]) == [["A", "A", "B"]] * 2
    assert (model.calls, orders.calls) == (4, 4)


def test_a_result_has_the_type_of_its_annotation_at_the_first_call_too() -> None:
    @tallystick.step
    def typed() -> Answer:
        return Answer(text="a")

    @tallystick.step
    def plain():  # type: ignore[no-untyped-def]
        return "a", {1}

    def answer(agent: object) -> object:
        return typed(), plain()

    assert run(answer) == (Answer(text="a"), ("a", {1}))


def test_results_that_cannot_be_stored_are_errors_of_the_program() -> None:
    happened = []

    @tallystick.step
    def connect() -> object:
        happened.append(1)
        return object()

    @tallystick.step
    def rows() -> Iterator[int]:
        return iter([1])

    for function in (connect, rows):
        with pytest.raises(Invalid, match=function.__name__):  # type: ignore[attr-defined]
            run(lambda agent, function=function: function())
    assert happened == [1]


def test_steps_in_pools_of_threads_and_as_methods() -> None:
    model = Flaky(0)

    class Bot:
        @tallystick.step
        def draft(self, text: str) -> str:
            return model(text)

    def support(agent: Any) -> list[str]:
        with ThreadPoolExecutor(3, initializer=agent.use_run) as pool:
            first = list(pool.map(Bot().draft, ["a", "b", "c"]))
        return [*first, Bot().draft("a")]

    assert run(support) == ["A", "B", "C", "A"]
    assert model.calls == 4


def test_arguments_are_refused_before_anything_happens() -> None:
    happened = []

    @tallystick.step
    def draft(connection: object) -> None:
        happened.append(1)

    with pytest.raises(Invalid, match=r"'connection'.*object.*globals.*identified_by"):
        run(lambda agent: draft(object()))
    with pytest.raises(TypeError):
        run(lambda agent: draft())  # type: ignore[call-arg]
    assert not happened


def test_one_name_for_two_things_in_a_run_is_refused() -> None:
    sent = []

    @tallystick.step(name="mail", once_per="customer")
    def mail(customer: int, text: str, *, effect_key: str) -> None:
        sent.append(text)

    def both(agent: object) -> None:
        mail(1, "welcome")
        mail(1, "welcome")
        mail(1, "goodbye")

    with pytest.raises(Invalid, match="add the argument that differs to once_per"):
        run(both)
    assert sent == ["welcome"]


def test_the_agent_says_what_it_lacks() -> None:
    with pytest.raises(AttributeError, match="no 'append'"):
        run(lambda agent: agent.append())


def test_steps_change_the_state_one_after_the_other() -> None:
    @tallystick.step()
    def note(text: str, state: dict[str, Any]) -> int:
        state.setdefault("notes", []).append(text)
        return len(state["notes"])

    @tallystick.step
    def count(*, state: Counts) -> None:
        state.total += 1

    @tallystick.step()
    def middle() -> None:
        count()

    @tallystick.step()
    def outer(state: Counts) -> None:
        middle()

    def support(agent: Any) -> list[int]:
        with ThreadPoolExecutor(4, initializer=agent.use_run) as pool:
            counted = list(pool.map(note, "abcd"))
        count()
        with pytest.raises(RuntimeError, match="inside a step that has it"):
            outer()
        return counted

    state: dict[str, Any] = {"kept": 1}
    assert sorted(run(support, state=state)) == [1, 2, 3, 4]
    assert sorted(state.pop("notes")) == ["a", "b", "c", "d"]
    assert state == {"kept": 1, "total": 1}
    with pytest.raises(Invalid, match="annotation of `state`"):
        run(lambda agent: count(), state={"total": "many"})


def test_a_traceback_shows_the_program_alone() -> None:
    @tallystick.step(attempts=1)
    def inner() -> None:
        raise ValueError("bad")

    @tallystick.step
    def outer() -> None:
        inner()

    with pytest.raises(ValueError, match="bad") as caught:
        run(lambda agent: outer())
    names = [entry.name for entry in caught.traceback]
    assert [name for name in names if name in ("outer", "inner")] == ["outer", "inner"]
    assert len(names) <= 7, names
