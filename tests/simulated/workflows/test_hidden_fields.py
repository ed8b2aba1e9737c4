"""Values can differ in what their JSON hides, and a run must not take one for the other without a word."""

from decimal import Decimal

import pytest
from pydantic import BaseModel, Field, SecretStr

import tallystick
from tallystick._warnings import WarningCode
from tests.simulated.workflows.harness import (
    codes_of,
    happened,
    is_held,
    prompt,
    raises_reason,
    sent,
    simulated,
    waiting_run,
    warning_codes,
)

pytestmark = pytest.mark.slow


class Method(BaseModel):
    pass


class Transfer(Method):
    iban: str


class Payout(BaseModel):
    memo: str = ""
    method: Method | None = None
    secret: SecretStr | None = None
    excluded: str = Field("", exclude=True)
    _private: str = ""

    def with_private(self, iban):
        self._private = iban
        return self


HIDING = {
    "subclass": lambda iban, memo="": Payout(memo=memo, method=Transfer(iban=iban)),
    "secret": lambda iban, memo="": Payout(memo=memo, secret=iban),
    "excluded": lambda iban, memo="": Payout(memo=memo, excluded=iban),
    "private": lambda iban: Payout().with_private(iban),
    "bare secret": SecretStr,
}


@tallystick.step
async def balance(payout):
    return 0


@tallystick.step(name="pay-out", once_per="payout")
async def pay_once(payout, *, effect_key):
    happened.append("paid")


@tallystick.workflow
async def handles(agent, how, ibans):
    for iban in ibans:
        await pay_once(HIDING[how](iban))


@pytest.mark.parametrize("how", ["secret", "bare secret", "excluded", "private"])
@simulated()
async def test_once_per_refuses_a_value_with_a_part_that_is_not_stored(cluster, client, how):
    with pytest.raises(tallystick.Invalid, match="Name a plain id"):
        await client.agent("a").run(handles, how, ["DE1"])
    assert not happened


@tallystick.step
async def pay(payout: Payout, *, effect_key):
    happened.append(payout.method.iban)


@tallystick.workflow
async def gains_a_payout(agent):
    for iban in ["DE2"] if prompt() == "old prompt" else ["DE1", "DE2"]:
        await pay(HIDING["subclass"](iban))
    await agent.receive()
    await agent.sleep(600)


@simulated()
async def test_a_run_is_held_before_it_repeats_an_effect_for_the_fields_of_a_subclass(cluster, client):
    async with client.worker(gains_a_payout):
        run = await waiting_run(client, gains_a_payout)
        happened.append("new prompt")
        await client.agent("a").send("thanks")
        assert (await is_held(run)).divergence.arguments == ("$classes",)
    assert sent() == ["DE2"]


@tallystick.step(identified_by=(), attempts=1)
async def transfer(payout, *, effect_key):
    happened.append(payout)
    if len(happened) == 1:
        raise ConnectionError


async def repeat_transfer(client, first, second):
    async def transfers(agent):
        await transfer(second if happened else first)

    with pytest.raises(ConnectionError):
        await client.agent("a").run(transfers)
    await client.agent("a").run(transfers)


@pytest.mark.parametrize("how", ["subclass", "secret", "excluded"])
@simulated()
async def test_a_repeated_call_gets_no_stored_argument_that_has_lost_content(cluster, client, how, caplog):
    payouts = [HIDING[how]("DE1", memo) for memo in ("old", "new")]
    await repeat_transfer(client, *payouts)
    assert happened == payouts
    assert WarningCode.ARGUMENTS_DIFFER in codes_of(caplog.messages)


@pytest.mark.parametrize("text", [t"pay {7}", [{"content": t"pay {7}"}]], ids=["plain", "nested"])
@simulated()
async def test_a_template_string_is_refused_where_a_repeated_call_would_need_it(cluster, client, text):
    @tallystick.step(identified_by=())
    async def think(text):
        return "thought"

    async def transfers(agent):
        happened.append(await think(text))
        await transfer(text)

    with pytest.raises(tallystick.Invalid, match="'payout' has a template string, which can't be stored"):
        await client.agent("a").run(transfers)
    assert happened == ["thought"]


@simulated()
async def test_a_repeated_call_gets_its_stored_argument_with_its_types(cluster, client):
    await repeat_transfer(client, {"amount": Decimal("1.5")}, {"amount": Decimal("2.5")})
    assert happened[1] == {"amount": Decimal("1.5")}


@tallystick.step(attempts=1)
async def fails():
    raise LookupError(range(3))


@pytest.mark.parametrize("how", ["subclass", "secret", "excluded", "bare secret"])
@simulated()
async def test_a_plain_run_refuses_hidden_content_that_cannot_identify_it(cluster, client, how):
    async def looks_up(agent, payout):
        await balance(payout)

    with raises_reason(tallystick.Reason.AMBIGUOUS_CALL):
        await client.agent("a").run(looks_up, HIDING[how]("DE1"))


@tallystick.workflow
async def reports(agent, uses_repr):
    try:
        await fails()
    except LookupError as error:
        text = repr(error) if uses_repr else str(error)
    await agent.sleep(600)
    return text


@pytest.mark.parametrize("uses_repr", [False, True])
@simulated()
async def test_a_run_gets_a_warning_if_repr_shows_a_part_of_an_error_that_was_not_stored(cluster, client, uses_repr):
    async with client.worker(reports):
        text = await (run := await client.agent("a").start(reports, uses_repr)).result(timeout_s=900)
    assert (text == "range(0, 3)") != uses_repr
    assert await warning_codes(run) == [WarningCode.ERROR_DIFFERS] * uses_repr
