"""Which defaults a tool's JSON schema has for the fields that a call leaves out."""

import math
from typing import Annotated, Literal

import pytest
from pydantic import BaseModel, Field, create_model

from tallystick.integrations._adapter.approved_defaults import ApprovedCall, defaults_of, with_defaults


class Card(BaseModel):
    kind: Literal["card"]
    fee: int = 1


class Wire(BaseModel):
    kind: Literal["wire", "swift"]
    fee: int = 2


class Cheque(BaseModel):
    kind: str
    number: int
    fee: int = 3


class Split(BaseModel):
    parts: list[Split]
    fee: int = 4


CARD, WIRE = {"kind": "card"}, {"kind": "wire"}


@pytest.mark.parametrize(
    ("annotation", "given"),
    [
        (Card | None, CARD),
        (Card | None, None),
        (list[Card | Wire | Cheque], [CARD, WIRE, {**CARD, "number": 7}, {**WIRE, "fee": 9}]),
        (list[Card] | list[Wire], [WIRE]),
        (tuple[Card, Wire], [CARD, WIRE]),
        (dict[str, Card], {"a/b~": CARD, "0": CARD, "": CARD}),
        (dict, {"a": [{}]}),
        (Split, {"parts": [{"parts": []}]}),
    ],
)
def test_a_call_gets_the_same_defaults_as_from_pydantic(annotation, given):
    model, arguments = create_model("Tool", given=(annotation, ...)), {"given": given}
    filled = with_defaults(arguments, defaults_of(arguments, model.model_json_schema()))
    assert filled == model(**arguments).model_dump(mode="json")


@pytest.mark.parametrize(
    "field",
    [
        True,
        {"$ref": "#/properties/given"},
        {"$ref": "#/$defs/missing"},
        {"anyOf": [{"properties": {"fee": {"default": fee}}} for fee in (1, 2)]},
    ],
    ids=["anything", "cycle", "missing", "ambiguous"],
)
def test_an_object_of_an_unknown_class_gets_no_defaults(field):
    assert defaults_of({"given": {}}, {"properties": {"given": field, "fee": {"default": 5}}}) == {"/fee": 5}


@pytest.mark.parametrize("currency", ["EUR", "USD"])
def test_a_default_that_changes_behind_a_factory_gives_a_warning(currency):
    def schema(default):
        money = create_model("Money", currency=(str, default))
        return create_model("Tool", price=(money, Field(default_factory=money))).model_json_schema()

    call = ApprovedCall("pay", {}, schema("EUR"), schema(currency))
    assert ["'price'" in each for each in call.warnings(is_restored=True)] == [True] * (currency == "USD")


@pytest.mark.parametrize(("fee", "given", "warns"), [(2, {}, True), (1, {}, False), (2, {"fee": 7}, False)])
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_default_that_changes_in_an_ambiguous_union_gives_a_warning(fee, given, warns, is_nested):
    def schema(default):
        card, wire = create_model("Card", fee=(int, default)), create_model("Wire", fee=(int, 1))
        if is_nested:
            card, wire = create_model("Order", by=(card, ...)), dict
        return create_model("Tool", given=(card | wire, ...)).model_json_schema()

    call = ApprovedCall("pay", {"given": {"by": given} if is_nested else given}, schema(1), schema(fee))
    assert (call.shown(), call.restored()) == (call.arguments, None)
    assert ["'fee'" in each and "can't pass" in each for each in call.warnings(is_restored=True)] == [True] * warns


def test_no_default_hides_a_value_that_was_given_under_an_alias():
    earlier, present = ({"properties": {"amount": {"default": each}}} for each in (10, 20))
    call = ApprovedCall("pay", {"total": 900}, earlier, present)
    assert (call.shown(), call.restored()) == ({"total": 900}, None)


@pytest.mark.parametrize(
    ("annotation", "is_rejected"),
    [
        (Annotated[int, Field(le=100)], True),
        (Annotated[int, Field(le=100)] | None, True),
        (str, True),
        (Literal[1, 2], True),
        (Literal[1, 150], False),
        (Annotated[float, Field(le=math.inf)], False),
    ],
)
def test_a_value_that_no_longer_fits_gives_a_warning(annotation, is_rejected):
    earlier, present = (create_model("Pay", amount=each).model_json_schema() for each in (int, annotation))
    call = ApprovedCall("pay", {"amount": 150}, earlier, present)
    assert ["constraints for 'amount'" in each for each in call.warnings(is_restored=True)] == [True] * is_rejected
    assert not ApprovedCall("pay", {"amount": 150}, present, present).warnings(is_restored=True)


@pytest.mark.parametrize(("field", "text"), [({}, "requires 'tax'"), ({"default": 1}, "has got the parameter 'tax'")])
def test_a_new_required_field_gives_a_warning(field, text):
    call = ApprovedCall("pay", {}, {"properties": {}}, {"properties": {"tax": field}, "required": ["tax"]})
    assert [text in each for each in call.warnings(is_restored=True)] == [True]
