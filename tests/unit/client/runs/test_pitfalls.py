"""Programs that would silently do the wrong thing in a run are refused, or get a warning."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tallystick import GiveUp, Invalid, Limit, Reason, step
from tallystick.runs import step_function
from tallystick.testing import run

pytestmark = pytest.mark.usefixtures("run_warnings")


def notifier(channel, told):
    def tell():
        told.append(channel)

    @step(name="notify", once_per="order")
    def notify(order):
        tell()

    return notify


def test_the_second_function_of_a_factory_is_refused_when_it_is_called():
    def ship(agent, channels):
        for channel in channels:
            notifier(channel, told)(7)

    told = []
    run(ship, ["mail", "mail"])
    with pytest.raises(Invalid, match=r"once::notify:7.*captured other values"):
        run(ship, ["mail", "sms"])
    assert told == ["mail", "mail"]


@pytest.mark.parametrize("options", [{}, {"name": "tell", "once_per": "order"}, {"limit": Limit("out", concurrency=1)}])
def test_a_step_is_refused_outside_a_run_and_on_a_thread_that_has_left_it(options):
    @step(**options)
    def tell(order):
        told.append(order)

    def greet(agent, has_own_pool):
        with agent.executor(1) if has_own_pool else ThreadPoolExecutor(1) as pool:
            list(pool.map(tell, [1, 2]))

    told = []
    for call in (lambda: tell(1), lambda: tell.done(1), lambda: run(greet, has_own_pool=False)):
        with pytest.raises(Invalid, match=Reason.OUTSIDE_RUN):
            call()
    assert told == []
    run(greet, has_own_pool=True)
    tell.plain(1)
    assert told == [1, 2, 1]


def test_a_generator_is_refused_as_the_function_of_a_run():
    def progress(agent):
        yield

    async def streaming(agent):
        yield

    for function in (progress, streaming):
        with pytest.raises(Invalid, match="generator"):
            run(function)


def test_a_default_that_is_not_json_is_left_out_but_refused_as_an_argument():
    not_given = object()

    @step
    def draft(text, temperature=not_given):
        return temperature is not_given

    def work(agent, passes):
        return draft("a", not_given) if passes else draft("a")

    assert run(work, passes=False) is True
    with pytest.raises(Invalid, match="temperature"):
        run(work, passes=True)


def test_an_ordinary_parameter_named_state_is_explained():
    @step
    def tax(amount, state): ...

    def bill(agent):
        tax(10, "CA")

    with pytest.raises(TypeError, match=r"tax: .*The run fills `state`.*rename"):
        run(bill)


def test_the_refusal_of_a_renamed_step_names_the_way_out():
    def send(ticket): ...
    def send_answer(ticket): ...

    step(name="answer")(send)
    with pytest.raises(Invalid, match="restart the kernel"):
        step(name="answer")(send_answer)
    assert list(step_function._names) == ["answer"]


def test_the_caller_gets_the_error_of_giving_up_with_and_without_a_run():
    @step
    def refuse():
        attempts.append(1)
        raise GiveUp(KeyError("no stock"))

    def in_step(agent):
        refuse()

    def in_run(agent):
        raise GiveUp(KeyError("no stock"))

    attempts = []
    for call in (refuse.plain, lambda: run(in_step), lambda: run(in_run)):
        with pytest.raises(KeyError, match="no stock"):
            call()
    assert len(attempts) == 2
    with pytest.raises(TypeError, match="takes the exception"):
        GiveUp("no stock")


@pytest.mark.parametrize("value", [10**5000, "\ud800", threading.Lock()], ids=["integer", "surrogate", "lock"])
def test_a_step_can_capture_a_value_that_is_no_json(run_warnings, value):
    @step
    def kind():
        return type(value).__name__

    def name_it(_agent):
        return kind()

    assert (run(name_it), run_warnings()) == (type(value).__name__, [])
