"""What is stored beside results and errors is enough to restore them, and has no secret."""

from __future__ import annotations

import enum
import itertools
import pickle
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import cached_property
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, ConfigDict, Field, HttpUrl, ValidationError, create_model, field_validator
from pydantic_core import PydanticCustomError

from tallystick import Invalid
from tallystick._model.json import decode, encode
from tallystick._model.serialize import to_json
from tallystick._model.shaped import Shaped, text_with_shape, with_stored_shape
from tallystick.runs.errors.stored_errors import rebuilt_error, stored_error
from tallystick.runs.serialization.arguments_and_results import reader, sent_shape
from tests.support.typed_values import Change, Choice, Move, Price, Ticket, types_of

NUMBERS = itertools.count(1)


def test_a_shape_has_no_value_or_key_that_redaction_would_miss():
    value = {"hush": (Ticket(hush="hush"), Choice.model_construct(reason="hush"))}
    assert "hush" not in repr(types_of(dict[str, tuple[Ticket, Choice]]).result_json(value).shape)


@pytest.mark.parametrize(
    "space", [b" ", b"\t", b" \t" * 40, text_with_shape(b"1", {"unset": ["name"]})[1:-80]], ids=len
)
def test_other_white_space_is_no_shape(space):
    assert with_stored_shape(1, b"1" + space) == 1


def test_a_model_that_has_gained_a_required_field_does_not_fit():
    with pytest.raises(ValueError, match="lacks the field 'value'"):
        types_of(Price).validate("return", Shaped({}, {"class": "Price", "has_classes": True, "as_is": True}))


class Refund(BaseModel):
    amount: int


class Charge(BaseModel):
    amount: int


class Payment(BaseModel):
    action: Refund | Charge


class Booking(BaseModel):
    payments: list[Payment]
    details: dict[str, Any]


def test_a_union_keeps_its_class_beside_a_field_without_a_type():
    value = Booking(payments=[Payment(action=Charge(amount=5))], details={"day": date(2027, 1, 3)})
    types = types_of(Booking)
    for stored in (types.result_json(value), Shaped(to_json(value), types.shapes.shape_of(value))):
        restored = types.validate("return", stored)
        assert (type(restored.payments[0].action), restored.details) == (Charge, value.details)


class Goodwill(BaseModel):
    amount: int
    note: str = ""


class Debit(BaseModel):
    amount: int


class Fine(BaseModel):
    days: int


@pytest.mark.parametrize(("before", "after"), [(Refund | Charge, Charge | Refund), (Refund, Charge | Refund | None)])
def test_a_result_keeps_its_class_after_a_deploy_has_changed_its_union(before, after):
    stored = types_of(list[before]).result_json([Refund(amount=5)])
    assert type(types_of(list[after]).convert("return", stored)[0]) is Refund


def test_a_field_keeps_its_class_after_a_deploy_has_widened_its_union():
    before, after = (create_model("Step", action=each) for each in (Charge, Refund | Charge))
    stored = types_of(list[before]).result_json([before(action=Charge(amount=5))])
    assert types_of(list[after]).convert("return", stored) == [after(action=Charge(amount=5))]


def is_lost():
    return pytest.raises(Invalid, match="VALUE_LOST")


def test_plain_json_that_fits_two_classes_of_a_union_is_refused():
    assert reader("a message", Refund | Fine)({"amount": 5}) == Refund(amount=5)
    with is_lost():
        reader("a message", Refund | Charge)({"amount": 5})


@dataclass
class Verdict:
    text: str

    @cached_property
    def words(self):
        return self.text.split()


def test_an_attribute_that_is_no_field_of_its_dataclass_is_refused():
    verdict, types = Verdict("looks fine"), types_of(Verdict)
    assert verdict.words
    assert types.convert("return", types.result_json(verdict)) == verdict
    verdict.is_flagged = True
    with is_lost():
        types.convert("return", types.result_json(verdict))


@pytest.mark.parametrize(("is_sent", "after"), [(False, Goodwill | Debit), (True, Refund | Debit)])
def test_a_class_that_is_missing_from_its_union_is_refused_if_several_others_fit(is_sent, after):
    value, types = Charge(amount=5), types_of(Refund | Charge)
    stored = Shaped(to_json(value), types.shapes.shape_of(value)) if is_sent else types.result_json(value)
    with pytest.raises(Invalid, match="type Charge, which the run would get as"):
        types_of(after).convert("return", stored)


def test_a_subclass_with_the_earlier_name_stands_for_a_renamed_class():
    stored = types_of(Refund | Charge).result_json(Charge(amount=5))
    renamed = create_model("Renamed", amount=int)
    former = create_model("Charge", __base__=renamed)
    assert type(types_of(Refund | renamed).convert("return", stored)) is former


@pytest.mark.parametrize("after", [Debit, Fine | Debit])
def test_a_class_can_be_renamed_if_no_other_one_fits(after):
    assert types_of(after).convert("return", types_of(Charge).result_json(Charge(amount=5))) == Debit(amount=5)


@pytest.mark.parametrize("after", [Refund, Refund | create_model("Charge", amount=int, reason=str)])
def test_a_result_does_not_become_the_other_member_of_its_earlier_union(after):
    with pytest.raises(Invalid, match="keep each class in the annotation"):
        types_of(after).convert("return", types_of(Refund | Charge).result_json(Charge(amount=5)))


def test_a_message_does_not_become_another_member_because_its_own_has_gained_a_required_field():
    read, value = reader("a message", Refund | create_model("Charge", amount=int, reason=str)), Charge(amount=5)
    with pytest.raises(Invalid, match="a message has a value of type Charge, which the run would get as Refund"):
        read(Shaped(to_json(value), sent_shape(value)))


def test_a_result_does_not_lose_fields_together_with_its_class():
    with pytest.raises(Invalid, match="type Goodwill, which the run would get as Debit"):
        types_of(Debit).convert("return", types_of(Goodwill).result_json(Goodwill(amount=5, note="late")))


def test_a_stored_field_may_be_removed_but_not_renamed():
    stored = types_of(Goodwill).result_json(Goodwill(amount=5, note="late"))
    assert types_of(create_model("Goodwill", amount=int)).convert("return", stored).amount == 5
    with pytest.raises(Invalid, match="no field of Goodwill"):
        types_of(create_model("Goodwill", amount=int, remark=(str, ""))).convert("return", stored)


def test_a_result_that_is_a_dict_stays_one_if_its_union_allows_that(caplog):
    types, value = types_of(list[Charge | dict]), [{"amount": 5, "error": "declined"}, Charge(amount=5), {"amount": 6}]
    for each in (value, value[:1]):
        assert types.convert("return", types.result_json(each)) == each
    assert not caplog.text


def test_a_sent_dict_that_would_lose_keys_to_a_model_in_its_union_is_refused():
    read = reader("a message", Charge | dict)
    assert read({"amount": 5}) == Charge(amount=5)
    with is_lost():
        read({"amount": 5, "error": "declined"})


Paying, Shipping = enum.Enum("Paying", "NEW FAILED"), enum.Enum("Shipping", "NEW FAILED")
Command = enum.StrEnum("Command", "STOP")


@pytest.mark.parametrize(("wanted", "value"), [(Paying | Shipping, Shipping.FAILED), (str | Command, Command.STOP)])
def test_an_enum_keeps_its_class_in_a_union(wanted, value):
    assert reader("a message", wanted)(Shaped(to_json(value), sent_shape(value))) is value
    types = types_of(dict[str, wanted])
    assert types.convert("return", types.result_json({"state": value}))["state"] is value


def test_two_enums_of_one_name_keep_their_places():
    namesake = enum.Enum("Paying", "NEW FAILED")
    types, value = types_of(tuple[Paying, namesake]), (Paying.NEW, namesake.NEW)
    assert types.convert("return", types.result_json(value)) == value


def test_an_enum_keeps_its_member_after_a_deploy_has_renumbered_it():
    later = enum.Enum("Paying", "DRAFT NEW FAILED")
    assert types_of(later).convert("return", types_of(Paying).result_json(Paying.FAILED)) is later.FAILED


class Action(BaseModel):
    order: int


class Voucher(Action):
    amount: int = 100


class Exchange(Action):
    size: str
    then: Action | None = None


class Plan(BaseModel):
    actions: dict[str, list[Action]]
    details: dict[str, Any] = {}


@pytest.mark.parametrize("details", [{}, {"day": date(2027, 1, 4)}])
def test_a_result_keeps_the_fields_of_a_subclass_in_a_model(details):
    actions = {"b": [Voucher(order=1, amount=5)], "a": [Exchange(order=2, size="L", then=Voucher(order=3, amount=6))]}
    types = types_of(Plan)
    assert types.convert("return", types.result_json(Plan(actions=actions, details=details))).actions == actions


def test_a_sender_refuses_a_subclass_whose_fields_its_model_leaves_out():
    with pytest.raises(Invalid, match=r"SerializeAsAny\[Action\]"):
        sent_shape(Plan(actions={"a": [Voucher(order=1, amount=5)]}))


def test_the_extra_fields_of_a_model_stay_set_beside_a_subclass():
    types = types_of(tuple[Ticket, Change])
    ticket, _ = types.validate("return", types.result_json((Ticket(seat=0), Move(city="Rome"))))
    assert ticket.model_dump(exclude_unset=True) == {"seat": 0}


@dataclass(frozen=True)
class Fraud:
    code: int


class Problem(BaseModel, extra="allow"):
    field: str
    hint: str = "none"


class Outage(BaseModel):
    until: datetime
    page: HttpUrl
    problems: dict[int, Problem]
    route: str = Field("", exclude=True)


class Dotted(dict):
    __getattr__ = dict.get


class Proxy:
    def __getattr__(self, name):
        if name != "pending":
            raise AttributeError(name)
        return True


class Reason:
    def __init__(self, code):
        self.code = code


@pytest.mark.parametrize(
    "value",
    [
        Fraud(3),
        [Charge(amount=3)],
        {"code": Paying.FAILED, "days": {date(2027, 1, 4)}, 7: [Decimal("1.10"), UUID(int=7), timedelta(hours=-1)]},
        Fraud(datetime(2027, 1, 4, tzinfo=UTC)),
        datetime(2027, 10, 31, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1),
        [Path("rows.csv"), time(9, 30)],
        {"ann@example.com": (550, b"unknown")},
        Problem(field="iban", hint="short"),
        Problem(field="iban", pending=True),
        [Outage(until="2027-01-05T00:00:00Z", page="https://example.com/status", problems={7: {"field": "iban"}})],
        TimeoutError,
        Fraud([datetime(2027, 1, 4, tzinfo=UTC), Charge(amount=3)]),
    ],
)
def test_a_typed_value_in_an_error_comes_back_whole(value):
    error = rebuilt_error(stored_error(rebuilt_error(stored_error(LookupError(value)))))
    assert (error.args, repr(error)) == ((value,), repr(LookupError(value)))


def replayed(body):
    error = LookupError()
    error.body = body
    return rebuilt_error(decode(encode(stored_error(error)))).body


def test_a_model_in_an_error_knows_which_fields_were_set():
    assert replayed(Problem(field="iban")).model_dump(exclude_unset=True) == {"field": "iban"}


def test_a_model_with_credentials_keeps_only_its_other_fields():
    problem = Problem(field="iban", pending=True, api_key="hush")
    outage = Outage(until="2027-01-05T00:00:00Z", page="https://example.com", problems={7: problem})
    assert b"hush" not in encode(stored_error(LookupError(problem, outage))["args"])
    assert replayed(problem).pending is True
    with pytest.raises(Invalid, match=r"body\.api_key"):
        getattr(replayed(problem), "api_key", None)


def test_an_excluded_field_in_an_error_does_not_fall_back_to_its_default():
    assert (
        replayed(Outage(until="2027-01-05T00:00:00Z", page="https://example.com", problems={}, route="b")).route == "b"
    )


@pytest.mark.parametrize("value", [Proxy(), Dotted(pending=True)], ids=["proxy", "dict"])
def test_an_attribute_that_an_object_made_on_demand_is_not_taken_for_missing(value):
    with pytest.raises(Invalid, match=r"body\.pending"):
        getattr(replayed(value), "pending", False)


def test_a_set_of_models_is_refused_with_its_remedy():
    with pytest.raises(Invalid, match="use a list or a tuple"):
        to_json(create_model("Alert", frauds=(set[Fraud], ...))(frauds={Fraud(3)}))


class Quote(BaseModel):
    action: Refund | Charge
    price: Price | None = Field(None, alias="Price")
    due: datetime | None = None
    number: int = Field(default_factory=lambda: 7)


@pytest.mark.parametrize("has_price", [False, True])
@pytest.mark.parametrize("is_sent", [False, True])
def test_objects_in_a_dict_that_is_read_as_a_model_come_back_as_they_were(is_sent, has_price):
    given = {"action": Charge(amount=7), "due": datetime(2027, 1, 4, tzinfo=ZoneInfo("Europe/Berlin"))}
    given |= {"Price": Price(value=5)} if has_price else {}
    types = types_of(list[Quote])
    stored = Shaped(to_json([given]), sent_shape([given])) if is_sent else types.result_json([given])
    assert repr(types.validate("return", stored)) == repr([Quote(**given)])


class Numbered(BaseModel):
    number: int = 0

    def model_post_init(self, context):
        self.number = self.number or next(NUMBERS)


def test_a_dict_for_a_class_that_makes_up_a_field_is_refused():
    with is_lost():
        types_of(Numbered).convert("return", types_of(Numbered).result_json({}))


@pytest.mark.parametrize("value", [Fraud(3), Charge(amount=3), [Charge(amount=3)]])
def test_an_error_is_rebuilt_in_a_process_that_lacks_the_class_of_an_object_in_it(value):
    type("Builtin", (), {"__module__": property()})  # Some classes of extension modules look like this one.
    text = encode(stored_error(LookupError(value))).replace(__name__.encode(), b"not_imported")
    (remains,) = rebuilt_error(decode(text)).args
    remains = remains[0] if isinstance(value, list) else remains
    assert not isinstance(remains, Fraud | Charge)
    assert (remains.code if isinstance(value, Fraud) else remains.amount) == 3


class Parcel(BaseModel):
    weight: int = Field(1, gt=0)
    labels: list[str] = []
    code: str = ""

    @field_validator("code")
    @classmethod
    def _refuse(cls, code):
        raise PydanticCustomError("code", "{code} is taken", {"code": code}) if code else ValueError("it is empty")


class Login(BaseModel):
    model_config = ConfigDict(hide_input_in_errors=True)
    pin: int


def validation_error(validate):
    with pytest.raises(ValidationError) as raised:
        validate()
    return raised.value


@pytest.mark.parametrize(
    "validate",
    [
        lambda: Parcel(weight="heavy"),
        lambda: Parcel(weight=0, code="a"),
        lambda: Parcel(code=""),
        lambda: Parcel.model_validate_json("{"),
        lambda: Parcel.model_validate_json('{"labels": 7}'),
        lambda: Login(pin="hush"),
    ],
)
def test_an_error_of_pydantic_keeps_its_text_and_its_details(validate):
    error = validation_error(validate)
    rebuilt = rebuilt_error(stored_error(rebuilt_error(stored_error(error))))
    assert type(rebuilt) is ValidationError
    assert (str(rebuilt), repr(rebuilt.errors()), rebuilt.json()) == (str(error), repr(error.errors()), error.json())


def test_an_error_of_pydantic_keeps_its_text_although_its_input_cannot_be_stored():
    error = validation_error(lambda: Parcel(weight=Reason(3)))
    rebuilt = rebuilt_error(stored_error(rebuilt_error(stored_error(error))))
    assert (isinstance(rebuilt, ValidationError), str(rebuilt), repr(rebuilt)) == (True, str(error), repr(error))


@pytest.mark.parametrize("value", [Reason(3), Fraud(Reason(3)), [Reason(3)], {"api_key": Decimal(1)}])
def test_any_other_object_in_an_error_is_still_an_instance_of_its_class(value):
    (remains,) = rebuilt_error(stored_error(LookupError(value))).args
    for each in (remains, pickle.loads(pickle.dumps(remains))):  # noqa: S301
        assert (isinstance(each, type(value)), isinstance(each, Charge)) == (True, False)
    with pytest.raises(Invalid, match="could not be stored"):
        assert remains == value


@pytest.mark.parametrize("value", [[Reason(3)], {"why": Reason(3)}])
def test_a_pattern_does_not_pass_over_a_container_that_could_not_be_stored(value):
    def matches(remains):
        match remains:
            case [_] | {"why": _}:
                return True
        return False

    with pytest.raises(Invalid, match="could not be stored"):
        matches(rebuilt_error(stored_error(LookupError(value))).args[0])


def test_an_error_keeps_only_harmless_headers():
    error = RuntimeError("slow down")
    error.response = SimpleNamespace(headers={"Retry-After": "3", "Set-Cookie": "hush", "X-Other": "hush"})
    assert b"hush" not in encode(stored_error(error))
    headers = rebuilt_error(stored_error(rebuilt_error(stored_error(error)))).response.headers
    assert (headers["Retry-After"], headers.get("retry-after"), headers.get("retry-after-ms")) == ("3", "3", None)
    with pytest.raises(Invalid, match="the header X-Other"):
        headers.get("X-Other")


@pytest.mark.parametrize(
    ("name", "raised_in", "caught_in", "is_same"),
    [
        ("ScriptError", "__main__", "app.shop", True),
        ("ModuleError", "app.shop", "__main__", True),
        ("OtherFilesError", "__main__", "app.bank", False),
    ],
)
def test_a_class_is_found_whether_its_file_is_a_script_or_a_module(monkeypatch, name, raised_in, caught_in, is_same):
    script = ModuleType("__main__")
    script.__file__ = "app/shop.py"
    monkeypatch.setitem(sys.modules, "__main__", script)
    kind = type(name, (Exception,), {"__module__": raised_in})
    stored = stored_error(kind("none left"))
    kind.__module__ = caught_in
    assert isinstance(rebuilt_error(stored), kind) is is_same
