"""A value of any annotated type comes back as it was, as a result, the argument of a workflow, or a message."""

from __future__ import annotations

import dataclasses
import json
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel

from tallystick._model.json import decode, encode
from tallystick._model.serialize import to_json
from tallystick._model.shaped import decode_result, encode_result, with_shape, with_stored_shape
from tallystick.runs.serialization.arguments_and_results import reader, sent_shape
from tallystick.runs.serialization.large_results import LargeResults
from tallystick.workflows.arguments import Arguments, read_arguments
from tests.support import typed_values as typed

NUMBERS, TEXTS = st.integers(-1000, 1000), st.text(max_size=4)
ZONES = st.sampled_from([None, UTC, typed.BERLIN, ZoneInfo("America/St_Johns")])
TIMES = st.datetimes(datetime(1990, 1, 1), datetime(2090, 1, 1), timezones=ZONES)  # noqa: DTZ001
CHANGES = st.fixed_dictionaries({}, optional={"name": st.none() | TEXTS, "eMail": TEXTS}).map(
    typed.Change.model_validate
)
PRICES = st.builds(typed.Price, value=NUMBERS)
CHOICES = st.builds(typed.Choice.model_construct, reason=st.sampled_from(["stop", "eos"]))
LEAVES = {
    int: NUMBERS,
    str: TEXTS,
    bytes: st.binary(max_size=4),
    float: st.floats(allow_nan=False, allow_infinity=False),
    Decimal: st.decimals(-100, 100, places=2),
    UUID: st.uuids(),
    date: st.dates(),
    timedelta: st.timedeltas(timedelta(-999), timedelta(999)),
    datetime: TIMES,
    typed.Size: st.sampled_from(typed.Size),
    typed.Change: CHANGES | st.builds(typed.Move, city=TEXTS),
    typed.Fee: st.builds(typed.Fee, NUMBERS),
    typed.Ticket: st.builds(lambda seat: typed.Ticket(seat=seat), NUMBERS),
    typed.Price: PRICES,
    typed.Prices: st.lists(PRICES, max_size=2).map(typed.Prices),
    typed.Order: st.builds(typed.Order, count=st.integers(1, 2)),
    typed.Reply: st.builds(typed.Reply.model_construct, choices=st.lists(CHOICES | CHANGES, max_size=2)),
    typed.Booking: st.builds(typed.Booking, TIMES, st.none() | PRICES) | st.builds(typed.Stay, TIMES),
    typed.Pair: st.builds(typed.Pair, TIMES, CHANGES),
    frozenset[datetime]: st.frozensets(TIMES, max_size=3),
}


def is_whole(box):
    """Pydantic writes only the fields of the declared class, so a subclass in a model's field is lost."""
    return "Move(" not in repr(box) and "Stay(" not in repr(box)


def around(one, other):
    """Return annotations that contain two others, each with a strategy for its values."""
    (kind, values), (other_kind, others) = one, other
    return st.sampled_from(
        [
            (list[kind], st.lists(values, max_size=2)),
            (kind | None, values | st.none()),
            (dict[str, kind], st.dictionaries(TEXTS, values, max_size=2)),
            (dict[int, kind], st.dictionaries(NUMBERS, values, max_size=2)),
            (dict[datetime, kind], st.dictionaries(TIMES, values, max_size=2)),
            (tuple[kind, other_kind], st.tuples(values, others)),
            (typed.Box[kind], values.map(lambda each: typed.Box[kind].model_construct(content=each)).filter(is_whole)),
        ]
    )


TYPES = st.recursive(
    st.sampled_from(list(LEAVES.items())),
    lambda inner: st.tuples(inner, inner).flatmap(lambda two: around(*two)),
    max_leaves=6,
)


def seen(value):
    """Return all that a program can see of a value. Equality alone misses zones and unset fields."""
    if isinstance(value, BaseModel):
        return type(value), value.model_fields_set, seen(dict(sorted(value)))
    if isinstance(value, datetime):
        return value.isoformat(), getattr(value.tzinfo, "key", None)
    if dataclasses.is_dataclass(value):
        return type(value), [seen(getattr(value, each.name)) for each in dataclasses.fields(value)]
    if isinstance(value, frozenset):
        return frozenset(map(seen, value))
    if isinstance(value, list | tuple | dict):
        return type(value), [seen(each) for each in (value.items() if isinstance(value, dict) else value)]
    return value


@pytest.mark.slow
@given(TYPES, st.data())
def test_what_goes_in_comes_out(kind, data):
    types, value = typed.types_of(kind[0]), data.draw(kind[1])

    text = LargeResults(None).text(types.result_json(value))
    assert seen(types.convert("return", with_stored_shape(decode(text), text))) == seen(value)
    assert json.loads(text) == json.loads(encode(to_json(value))), "other programs read the plain value"

    args, kwargs = read_arguments(decode(encode(Arguments.of([value], {"0": value}, types).to_store())))
    assert [seen(types.convert("value", each)) for each in (args[0], kwargs["0"])] == [seen(value)] * 2

    message = decode_result(encode_result(with_shape(to_json(value), sent_shape(value))))
    assert seen(reader("a message", kind[0])(message)) == seen(value)
