"""A result comes back as the type that its function returned, with and without Pydantic, or is refused."""

from __future__ import annotations

import decimal
import enum
import functools
import sys
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, NewType, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, ConfigDict, Field, PrivateAttr, SecretStr, model_validator

import tallystick
from tallystick import Invalid, PayloadRef, Reason
from tallystick._model.serialize import to_json
from tallystick._model.shaped import decode_result, encode_result
from tallystick.runs.serialization import own_objects
from tallystick.runs.serialization.arguments_and_results import Types
from tallystick.schemas.pydantic_models import as_model, as_state
from tallystick.schemas.unknown_fields import keep_unknown_fields
from tallystick.testing import run
from tests.support.typed_values import types_of

if TYPE_CHECKING:
    from collections.abc import Sequence  # noqa: F401 - an annotation in a string names it
    from decimal import Decimal

AT = datetime(2026, 1, 2, tzinfo=UTC)
Id = NewType("Id", int)


class Size(enum.Enum):
    SMALL = 1


class Point(NamedTuple):
    x: int
    size: Size


@dataclass(frozen=True)
class Quote:
    cents: int


@dataclass(frozen=True)
class Offer(Quote):
    note: str = ""


@dataclass
class Tree:
    quote: Quote | None
    children: list[Tree] = field(default_factory=list)


@dataclass
class Priced:
    quote: Quote
    exact: Decimal | None = None


class Meeting(BaseModel):
    model_config = ConfigDict(strict=True)
    at: datetime
    rooms: tuple[int, ...] = ()


class CheckedMeeting(Meeting):
    @model_validator(mode="before")
    @classmethod
    def unchanged(cls, given: object) -> object:
        return given


class Login(BaseModel):
    password: SecretStr


@pytest.fixture(params=["with Pydantic", "without"])
def _either_way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "without":
        monkeypatch.setitem(sys.modules, "pydantic", None)
        monkeypatch.setitem(sys.modules, "pydantic_core", None)


def restored(annotation: object, value: object) -> object:
    def function() -> None: ...

    function.__annotations__ = {} if annotation is None else {"return": annotation}
    types = Types(function)
    return types.convert("return", decode_result(encode_result(types.result_json(value))))


@pytest.mark.usefixtures("_either_way")
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Quote, Quote(1)),
        (Quote, Offer(1)),
        (Tree, Tree(None, [Tree(Quote(1))])),
        (Quote | Offer, Offer(1, "new")),
        (dict[int, str], {7: "fraud", -1: ""}),
        (dict[str, list[Quote]], {"7": [Quote(1)]}),
        (dict[Id, bool], {7: True}),
        (tuple[int, Quote], (1, Quote(2))),
        (tuple[bytes, ...], (b"\xff", b"a")),
        (set[int], {1, 2}),
        (frozenset[Quote], frozenset({Quote(1)})),
        (Point, Point(1, Size.SMALL)),
        (Annotated[Size | None, "note"], Size.SMALL),
        (list[Literal["a", 1]], ["a", 1]),
        (list[PayloadRef], [PayloadRef("0" * 64, 5)]),
        (Priced, Priced(Quote(1))),
        ("Sequence[Quote]", [Quote(1)]),
        ("tuple[Quote, Decimal | None]", (Quote(1), None)),
    ],
    ids=str,
)
def test_types_of_the_standard_library_come_back(annotation: object, value: object) -> None:
    assert repr(restored(annotation, value)) == repr(value)


PRICE = decimal.Decimal("19.90")
COMMON = [
    PRICE,
    {7: 3},
    [Reason.DENIED],
    UUID(int=7),
    Path("/a/b.txt"),
    [AT, AT.replace(tzinfo=None, microsecond=500), AT.astimezone(ZoneInfo("Europe/Berlin")), AT.date(), time(3, 4)],
    [timedelta(0), timedelta(400, 3723, 500), timedelta(hours=-1), timedelta(days=2), timedelta(seconds=60.5)],
    {"b": [(1, (PRICE, "2"))], "a": {3}},
    {7: "a", -1.5: "b", None: "c", False: "d", "8": "e", AT.date(): "f", (1, "a"): "g"},
    frozenset({(2, 1), (1, 2)}),
    [Counter("abb"), OrderedDict(b=1, a=2), defaultdict(list, {1: [PRICE]}), deque([1], maxlen=2)],
    PayloadRef("0" * 64, 5),
]


@pytest.mark.usefixtures("_either_way")
@pytest.mark.parametrize("value", COMMON, ids=lambda value: type(value).__name__)
def test_common_types_need_no_annotation(value: object) -> None:
    back = restored(None, value)
    assert (back, type(back)) == (value, type(value))
    assert isinstance(value, frozenset) or repr(back) == repr(value)


def test_common_types_have_the_same_json_without_pydantic(monkeypatch: pytest.MonkeyPatch) -> None:
    with_pydantic = to_json(COMMON)
    monkeypatch.setitem(sys.modules, "pydantic_core", None)
    assert to_json(COMMON) == with_pydantic


class Listed(TypedDict):
    id: int


class Hiding(BaseModel):
    details: dict[str, Any] = {}
    discount: int = Field(0, exclude=True)
    _is_blocked: bool = False
    _lock: object = PrivateAttr(default_factory=threading.Lock)

    def blocked(self) -> Hiding:
        self._is_blocked = True
        return self


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Listed, {"is_refunded": True, "id": 7}),
        (Quote, {"other": 1}),
        (str, UUID(int=7)),
        (dict[str, int], {7: 3}),
        (date | str, "2027-01-01"),
        (dict[str, list[date | str]], {"due": ["soon", "2027-01-01"]}),
        (dict[str, int], Counter("a")),
        (deque[int], deque([1], maxlen=2)),
        (defaultdict[str, int], defaultdict(float)),
        (Hiding, Hiding(details={"price": PRICE, "stock": {7: 3}})),
    ],
    ids=str,
)
def test_a_result_comes_back_equal_although_its_annotation_would_change_it(annotation: object, value: object) -> None:
    assert repr(restored(annotation, value)) == repr(value)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (None, Quote(1)),
        (None, [Size.SMALL]),
        (None, Point(1, Size.SMALL)),
        (None, defaultdict(lambda: 1)),
        ("Decimal", Quote(1)),
        (Meeting, Quote(1)),
        (Login, Login(password=SecretStr("hunter2"))),
        (Hiding, Hiding(discount=30)),
        (list[Hiding], [Hiding().blocked()]),
    ],
    ids=lambda each: type(each).__name__,
)
def test_any_other_result_is_stored_and_then_refused(annotation: Any, value: object) -> None:
    types = types_of(Any if annotation is None else annotation)
    stored = types.result_json(value)
    with pytest.raises(Invalid) as raised:
        types.convert("return", stored)
    assert raised.value.reason is Reason.VALUE_LOST
    assert "hunter2" not in str(raised.value) + repr(stored.shape)


@pytest.mark.parametrize("annotation", [Any, dict[str, list[Hiding]]], ids=["unannotated", "annotated"])
def test_the_reply_of_an_sdk_comes_back_with_its_data(monkeypatch: pytest.MonkeyPatch, annotation: object) -> None:
    monkeypatch.setattr(own_objects, "_LIBRARIES", (__file__,))
    types, reply = Types(len, **{"return": annotation}), Hiding(details={"a": 1}, discount=30).blocked()
    back: Any = types.convert("return", decode_result(encode_result(types.result_json({"replies": [reply]}))))
    assert back["replies"][0].details == {"a": 1}


def test_each_annotation_is_resolved_by_itself() -> None:
    @dataclass
    class Local:
        cents: int

    def quote(price: Decimal, size: Size) -> Local:
        return Local(1)

    class Quoter:
        def __call__(self, price: Decimal) -> Quote:
            return Quote(1)

    assert Types(quote).convert("return", {"cents": 1}) == Local(1)
    assert Types(functools.partial(quote, 1)).convert("size", 1) is Size.SMALL  # type: ignore[arg-type]
    assert Types(Quoter()).convert("return", {"cents": 1}) == Quote(1)


def test_deferred_annotations_may_name_what_is_not_defined() -> None:
    source = """
@tallystick.step
def quote(items: Missing[str], price: missing.Price) -> list[Later | None]:
    return [Later(Quote(len(items)))]

@dataclass
class Later:
    quote: Quote
    other: Missing | None = None

def check(agent: Missing):
    return quote(["a"], 1)
"""
    module: dict[str, Any] = {"tallystick": tallystick, "dataclass": dataclass, "Quote": Quote, "__name__": __name__}
    exec(compile(source, "deferred.py", "exec", dont_inherit=True), module)  # noqa: S102
    assert run(module["check"]) == [module["Later"](Quote(1))]


@pytest.mark.parametrize("model", [Meeting, CheckedMeeting])
def test_what_a_strict_model_saves_can_be_read_back(model: type[Meeting]) -> None:
    meeting = model(at=AT, rooms=(1,))
    saved: Any = as_state(meeting)
    assert as_model(model, saved, 1) == meeting
    assert restored(model, meeting) == meeting
    with pytest.raises(Invalid, match="not a valid"):
        as_model(model, {**saved, "rooms": ["1"]}, 1)


def test_a_strict_model_keeps_the_fields_that_it_does_not_know() -> None:
    saved: Any = as_state(Meeting(at=AT))
    assert keep_unknown_fields({**saved, "new": 1}, saved, [Meeting]) == {**saved, "new": 1}
