"""An error that a run has stored can be read again: by a replay, by a caller, and in the run's description."""

import asyncio
from dataclasses import dataclass

import pytest

import tallystick
from tallystick._warnings import WarningCode
from tests.simulated.workflows.harness import happened, simulated, warning_codes


@tallystick.step(attempts=1)
async def ask_model(how):
    try:
        if how == "wait_for":
            await asyncio.wait_for(asyncio.sleep(30), 1)
        async with asyncio.timeout(1):
            await asyncio.sleep(30)
    except TimeoutError as error:
        happened.append(type(error.__cause__))
        raise


@tallystick.workflow
async def reply(agent, how):
    try:
        await ask_model(how)
    except TimeoutError:
        await agent.sleep(60)
        raise


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("how", ["timeout", "wait_for"])
@simulated()
async def test_the_time_limit_in_a_step_is_the_same_error_in_a_replay(cluster, client, how):
    async with client.worker(reply):
        run = await client.agent("a").start(reply, how)
        with pytest.raises(TimeoutError) as caught:
            await run.result()
    assert (await run.info()).error == "TimeoutError: "
    assert happened == [type(caught.value.__cause__)]


@dataclass(frozen=True)
class DeclinedError(Exception):
    code: int


@tallystick.workflow
async def decline(agent):
    raise DeclinedError(51)


@simulated()
async def test_an_error_that_takes_no_attributes_is_described_and_raised(cluster, client):
    async with client.worker(decline):
        run = await client.agent("a").start(decline)
        with pytest.raises(DeclinedError) as caught:
            await run.result()
    assert caught.value.code == 51
    assert (await run.info()).error == "DeclinedError: 51"


def nested(levels, inner, wrap):
    for _ in range(levels):
        inner = wrap(inner)
    return inner


def with_body(body):
    error = KeyError("refused")
    error.status, error.body = 400, body
    return error


ERRORS = {
    "frozen": (lambda: DeclinedError(51), DeclinedError),
    "given up": (lambda: tallystick.GiveUp(DeclinedError(51)), DeclinedError),
    "deep value": (lambda: with_body(nested(150, 1, lambda each: [each])), KeyError),
    "missing payload": (lambda: with_body({"$payload": "0" * 64, "size_bytes": 1}), KeyError),
    "deep group": (lambda: nested(200, KeyError(), lambda each: ExceptionGroup("outer", [each])), KeyError),
}


@tallystick.step(attempts=1)
async def fail(how):
    happened.append(how)
    raise ERRORS[how][0]()


@tallystick.workflow
async def careful(agent, how):
    try:
        await fail(how)
    except Exception as error:  # noqa: BLE001 - its class is checked
        while isinstance(error, ExceptionGroup):
            (error,) = error.exceptions
        happened.append(isinstance(error, ERRORS[how][1]))
    await agent.sleep(60)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("how", ERRORS)
@simulated()
async def test_an_unusual_error_of_a_step_is_caught_in_each_execution(cluster, client, how):
    async with client.worker(careful):
        await (await client.agent("a").start(careful, how)).result()
    assert happened == [how, True, True]


@tallystick.workflow
async def pay_with_own_classes(agent, is_in_group):
    class PaymentError(Exception): ...

    class RefusedError(PaymentError): ...

    @tallystick.step(attempts=1)
    async def charge():
        raise ExceptionGroup("cards", [RefusedError()]) if is_in_group else RefusedError()

    await asyncio.sleep(1)  # The other runs define their classes meanwhile.
    try:
        await charge()
    except* RefusedError as group:
        is_payment_error = isinstance(group.exceptions[0], PaymentError)
    await agent.sleep(3600)
    return is_payment_error


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("is_in_group", [False, True])
@simulated()
async def test_concurrent_runs_catch_replayed_errors_of_the_classes_that_each_defines(cluster, client, is_in_group):
    async with client.worker(pay_with_own_classes):
        runs = [await client.agent(name).start(pay_with_own_classes, is_in_group) for name in "abc"]
        assert [await run.result() for run in runs] == [True] * 3
    assert [(await run.info()).warnings for run in runs] == [()] * 3


NEVER = object()


@tallystick.step(attempts=1)
async def refuse():
    error = ValueError("refused")
    error.retry_in = NEVER
    raise error


@tallystick.workflow
async def gives_up(agent):
    try:
        await refuse()
    except ValueError:
        await agent.sleep(60)


@simulated()
async def test_a_run_warns_if_a_replayed_error_lacks_a_marker(cluster, client):
    async with client.worker(gives_up):
        run = await client.agent("a").start(gives_up)
        await run.result()
    assert await warning_codes(run, about="'retry_in'") == [WarningCode.ERROR_DIFFERS]
