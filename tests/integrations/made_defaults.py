"""Types whose factories make another value each time, and the tests of an agent that has one as its output."""

from dataclasses import dataclass, field
from datetime import datetime
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from pydantic import AliasChoices, BaseModel, Field, SecretStr, create_model, field_validator, model_validator

from tests.integrations.loop_checks import PROGRAM, execute


class Invoice(BaseModel, frozen=True):
    n: int
    ref: UUID = Field(default_factory=uuid4)


@dataclass(frozen=True, slots=True)
class Line:
    n: int
    at: datetime = field(default_factory=lambda: datetime.now(ZoneInfo("Europe/Paris")))
    ref: UUID = Field(default_factory=uuid4)  # noqa: RUF009 - Pydantic reads it


class Order(BaseModel):
    lines: list[Line] = Field(default_factory=list)
    invoices: tuple[Invoice, ...] = Field(default_factory=lambda: (Invoice(n=2),), alias="bills")


class Validated(BaseModel):
    n: int
    ref: str = Field(default_factory=lambda: uuid4().hex, validate_default=True)

    @field_validator("n", "ref")
    @classmethod
    def double(cls, value):
        return value * 2

    @model_validator(mode="after")
    def add_prefix(self):
        self.ref = f"invoice-{self.ref}"
        return self


class Derived(Validated):
    link: str = ""

    def model_post_init(self, _context):
        self.link = f"/{self.ref}"


class Masked(Invoice):
    token: SecretStr = Field(default_factory=lambda: SecretStr(uuid4().hex))


def results_of(call):
    """Return what `call(agent)` gives the first execution and the replay."""
    seen = []

    async def body(agent):
        seen.append(await call(agent))

    execute(body)
    return seen


class OutputDefaults:
    async def output(self, kind, sent):
        """Return the output of an agent with this type, whose model sends this JSON."""
        raise NotImplementedError

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(
        ("kind", "sent"),
        [
            (Validated, {"n": 1}),
            (Order, {"lines": [{"n": 1}, {"n": 1}]}),
            (list[Invoice], {"response": [{"n": 1}, {"n": 1}]}),
        ],
    )
    def test_each_turn_keeps_its_own_defaults(self, kind, sent):
        async def twice(_agent):
            return [await self.output(kind, sent), await self.output(kind, sent)]

        first, replayed = results_of(twice)
        assert (first, repr(first)) == (replayed, repr(replayed))
        assert first[0] != first[1]
        assert not PROGRAM["warnings"]

    @pytest.mark.parametrize("kind", [Derived, Masked])
    def test_a_field_that_cannot_be_restored_gives_a_warning(self, kind):
        first, replayed = results_of(lambda _: self.output(kind, {"n": 1}))
        assert first.ref == replayed.ref
        assert ["could not restore the output" in each for each in PROGRAM["warnings"]] == [True]

    @pytest.mark.parametrize("is_list", [False, True])
    @pytest.mark.parametrize(
        ("default", "warnings"), [(0, 1), (Field(0, validation_alias=AliasChoices("cents", "amount")), 0)]
    )
    def test_a_renamed_field_gives_a_warning_if_it_gets_its_default(self, default, warnings, is_list):
        kinds = iter([create_model("Refund", amount=(int, 0)), create_model("Refund", cents=(int, default))])
        sent = {"response": [{"amount": 40}]} if is_list else {"amount": 40}
        results_of(lambda _: self.output(list[next(kinds)] if is_list else next(kinds), sent))
        assert ["no field of Refund" in each for each in PROGRAM["warnings"]] == [True] * warnings
