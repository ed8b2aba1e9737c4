"""Values of many types, each with its annotation. Release 0.3.0 can import this file too."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal, NamedTuple
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

from pydantic import BaseModel, ConfigDict, Field, RootModel, field_validator

from tallystick.runs.serialization.arguments_and_results import Types

BERLIN = ZoneInfo("Europe/Berlin")


class Size(enum.Enum):
    SMALL = "s"
    LARGE = 2


class Change(BaseModel):
    model_config = ConfigDict(frozen=True)
    name: str | None = None
    email: str | None = Field(None, alias="eMail")
    share: float = 0


class Ticket(BaseModel):
    model_config = ConfigDict(extra="allow")
    id: UUID = Field(default_factory=uuid4)


class Price(BaseModel):
    value: int

    @field_validator("value")
    @classmethod
    def in_cents(cls, euros):
        return euros * 100


class Order(BaseModel):
    count: int = Field(1, serialization_alias="itemCount")


class Choice(BaseModel):
    reason: Literal["stop", "length"]
    text: str | None = None


class Reply(BaseModel):
    choices: list[Change | Choice]


class Prices(RootModel[list[Price]]):
    pass


class Box[T](BaseModel):
    content: T
    label: str = ""


@dataclass(frozen=True)
class Booking:
    at: datetime
    price: Price | None = None


@dataclass(frozen=True)
class Stay(Booking):
    nights: int = 1


class Move(Change):
    city: str = ""


@dataclass(slots=True)
class Fee:
    cents: int

    def __post_init__(self):
        self.cents *= 100


class Pair(NamedTuple):
    at: datetime
    change: Change


def types_of(wanted):
    """Return the types of a function whose parameter `value` and whose result have this annotation."""

    def function(value): ...

    function.__annotations__ = {"value": wanted, "return": wanted}
    return Types(function)


NOON = datetime(2026, 3, 28, 12, tzinfo=BERLIN)
NEWER = Choice.model_construct(reason="eos")
SAMPLES = {
    "json": (Any, {"b": [1, 1.0, True, None], "a": "é"}),
    "bytes": (list[bytes], [b"text", b"\xff\x00"]),
    "containers": (dict[int, tuple[set[str], Size]], {2: ({"b", "a"}, Size.SMALL), 1: (set(), Size.LARGE)}),
    "scalars": (tuple[UUID, Decimal, Path], (UUID(int=7), Decimal("1.10"), Path("/a"))),
    "times": (tuple[date, time, timedelta], (date(2026, 1, 2), time(3, 4), timedelta(hours=36))),
    "zones": (list[datetime], [NOON, NOON.astimezone(UTC), NOON.astimezone(ZoneInfo("Europe/London"))]),
    "repeated hour": (datetime, datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=BERLIN)),
    "skipped hour": (datetime, datetime(2026, 3, 29, 2, 30, tzinfo=BERLIN)),
    "unset": (Change, Change(eMail="a@shop.test")),
    "no annotation": (Any, Change(name="Ann")),
    "extra": (Ticket, Ticket(id=UUID(int=1), seat=None)),
    "newer": (Box[list[Choice]], Box[list[Choice]].model_construct(content=[NEWER, Choice(reason="stop")])),
    "beside newer": (tuple[Choice, Change], (NEWER, Change())),
    "dataclass": (Booking, Booking(NOON)),
    "named tuple": (Pair, Pair(NOON, Change())),
    "validator": (Price, Price(value=5)),
    "alias": (Order, Order(count=5)),
}
