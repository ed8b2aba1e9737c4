"""A result comes back as the type that its function returned, with and without Pydantic, or the log says why not."""

from __future__ import annotations

import enum
import functools
import sys
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, NewType

import pytest
from pydantic import BaseModel, ConfigDict, SecretStr, model_validator

import tallystick
from tallystick import Invalid, PayloadRef
from tallystick.runs.json_conversion import Types
from tallystick.schemas.pydantic_models import as_model, as_state
from tallystick.schemas.unknown_fields import keep_unknown_fields
from tallystick.testing import run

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
    return types.convert("return", types.result_json(value))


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
def test_types_of_the_standard_library_come_back(
    annotation: object, value: object, caplog: pytest.LogCaptureFixture
) -> None:
    assert repr(restored(annotation, value)) == repr(value)
    assert not caplog.records


@pytest.mark.usefixtures("_either_way")
@pytest.mark.parametrize(
    ("annotation", "value", "said"),
    [
        (None, Quote(1), "type Quote, which a run gets as dict"),
        (None, {"a": [(1, 2)]}, "type tuple, which a run gets as list"),
        (dict, {7: "fraud"}, "type int, which a run gets as str"),
        (dict[str, int], Counter("a"), "type Counter, which a run gets as dict"),
        ("Decimal", Quote(1), "outside `if TYPE_CHECKING`"),
    ],
)
def test_the_log_names_a_type_that_does_not_come_back(
    annotation: object, value: object, said: str, caplog: pytest.LogCaptureFixture
) -> None:
    restored(annotation, value)
    assert said in caplog.text
    assert ("tallystick[pydantic]" in caplog.text) == (sys.modules["pydantic"] is None)


@pytest.mark.usefixtures("_either_way")
def test_a_result_that_does_not_fit_a_dataclass_is_returned_as_json() -> None:
    with pytest.warns(RuntimeWarning, match="does not fit"):
        assert restored(Quote, {"other": 1}) == {"other": 1}


def test_the_log_names_a_value_that_json_loses_without_showing_it(caplog: pytest.LogCaptureFixture) -> None:
    restored(Login, Login(password=SecretStr("hunter2")))
    assert "type SecretStr, which a run gets as asterisks" in caplog.text
    assert "hunter2" not in caplog.text


@pytest.mark.parametrize(
    ("annotation", "value", "said"),
    [
        (date | str, "2027-01-01", "a string that a run gets as date"),
        (dict[str, list[date | str]], {"due": ["soon", "2027-01-01"]}, "a string that a run gets as date"),
        (deque[int], deque([1], maxlen=2), "without its maxlen"),
        (defaultdict[str, int], defaultdict(float), "in place of its own factory"),
        (defaultdict[str, list[int]], defaultdict(list, a=[1]), ""),
        (date | str, "soon", ""),
        (date | None, "2027-01-01", ""),
        (dict[str, date] | str, {"due": "2027-01-01"}, ""),
        (deque[int], deque([1]), ""),
    ],
    ids=str,
)
def test_the_log_names_what_an_exact_annotation_still_changes(annotation, value, said, caplog) -> None:
    restored(annotation, value)
    assert said in caplog.text and bool(caplog.records) == bool(said)


def test_a_step_warns_once(caplog: pytest.LogCaptureFixture) -> None:
    @tallystick.step
    def estimate(cents: int) -> Any:
        return Quote(cents)

    def check(agent: object) -> object:
        return [estimate(1), estimate(2)]

    assert run(check) == [{"cents": 1}, {"cents": 2}]
    assert ["estimate" in each.message for each in caplog.records] == [True]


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
