"""Arguments and results as JSON: equal in every process, and back to their types."""

from __future__ import annotations

import enum
import os
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import reduce
from http import HTTPMethod, HTTPStatus
from typing import Any, NamedTuple
from uuid import UUID

import pytest
from pydantic import BaseModel, Field

from tallystick import Invalid, Reason
from tallystick._model.digests import digest_of
from tallystick._model.json import MAX_DEPTH
from tallystick._model.serialize import to_json
from tallystick.runs.serialization.arguments_and_results import Types
from tests.support.typed_values import types_of


class Colour(enum.Enum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: int


@dataclass
class Order:
    id: UUID
    at: datetime


class Draft(BaseModel):
    text: str = Field(alias="theText")
    tags: set[str] = set()


ID = UUID(int=7)
AT = datetime(2026, 1, 2, tzinfo=UTC)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ((1, "a", None), [1, "a", None]),
        ({"b", "a", "c"}, ["a", "b", "c"]),
        ({1: "a", Colour.RED: 2}, {"1": "a", "red": 2}),
        (Point(1, 2), [1, 2]),
        (Order(ID, AT), {"id": str(ID), "at": "2026-01-02T00:00:00Z"}),
        (Draft(theText="hi", tags={"b", "a"}), {"theText": "hi", "tags": ["a", "b"]}),
        ([Decimal("1.50")], ["1.50"]),
        (Colour.RED, "red"),
        ([Colour.RED, ID, (1.0, -0.0)], ["red", str(ID), [1.0, -0.0]]),
        ([HTTPStatus.OK, HTTPMethod.GET, True, 1e16, 2**64 - 1], [200, "GET", True, 1e16, 2**64 - 1]),
        ({"b": b"text", "a": "\ufdd0bytes:text"}, {"b": b"text", "a": "\ufdd0bytes:text"}),
        (["\ufdd0bytes:text", {"$secret": "a"}], ["\ufdd0bytes:text", {"$secret": "a"}]),
    ],
)
def test_values_become_json(value: object, expected: object) -> None:
    assert repr(to_json(value)) == repr(expected)


def test_plain_json_is_copied() -> None:
    messages = [{"parts": ["a"]}]
    converted = to_json(messages)
    messages[0]["parts"].append("b")
    assert converted == [{"parts": ["a"]}]


@pytest.mark.parametrize("depth", [MAX_DEPTH + 1, MAX_DEPTH + 2, 254, 255, 256])
def test_plain_json_has_the_same_limit_of_depth(depth: int) -> None:
    def nested(levels: int) -> object:
        return reduce(lambda inner, _: [inner], range(levels - 1), list[object]())

    assert to_json(nested(MAX_DEPTH)) == nested(MAX_DEPTH)
    with pytest.raises(Invalid) as caught:
        to_json(nested(depth))
    assert caught.value.reason is Reason.TOO_DEEP


@pytest.mark.parametrize(
    "value",
    [object(), open, Draft, float("nan"), iter([1]), {1: "a", "1": "b"}, {"a": [object()]}, 2**70, lambda: 1],
    ids=lambda value: type(value).__name__,
)
def test_other_values_are_refused(value: object) -> None:
    for each in (value, [value]):
        with pytest.raises(Invalid):
            to_json(each)


def test_a_generator_is_refused_and_not_consumed() -> None:
    numbers = (number for number in range(3))
    with pytest.raises(Invalid):
        to_json(numbers)
    assert list(numbers) == [0, 1, 2]


def test_a_value_that_contains_itself_is_refused() -> None:
    loop: list[object] = []
    loop.append(loop)
    with pytest.raises(Invalid, match="deeper"):
        to_json(loop)


@pytest.mark.slow
def test_digests_are_equal_in_every_process() -> None:
    program = (
        "from tallystick._model.digests import digest_of\n"
        "from tallystick._model.serialize import to_json;"
        "print(digest_of(to_json({'b': {'x', 'y', 'z', 'w'}, 'a': 1})))"
    )
    seen = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            check=True,
            text=True,
        ).stdout
        for seed in ("1", "2", "3")
    }
    assert seen == {digest_of({"a": 1, "b": ["w", "x", "y", "z"]}) + "\n"}


def returned(annotation: Any, value: object) -> object:
    def function() -> None: ...

    function.__annotations__ = {"return": annotation}
    return Types(function).convert("return", to_json(value))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Draft, Draft(theText="hi", tags={"a"})),
        (list[Order], [Order(ID, AT)]),
        (Order | None, None),
        (tuple[int, ...], (1, 2)),
        (dict[int, str], {1: "a"}),
        (Point, Point(1, 2)),
        (Colour, Colour.RED),
        (Decimal, Decimal("1.50")),
        (dict[str, Any], {"a": [1]}),
        (float, 1.0),
    ],
)
def test_results_come_back_as_annotated(annotation: Any, value: object) -> None:
    found = returned(annotation, value)
    assert found == value
    assert type(found) is type(value)


def test_a_result_that_a_deploy_has_made_unfit_is_refused() -> None:
    stored = types_of(Draft).result_json({"theText": "hi"})
    with pytest.raises(Invalid, match="no longer fits"):
        types_of(Order).convert("return", stored)
    assert returned(Draft, None) is None, "a person has said that the step has happened"
    assert returned(str, None) is None


def test_annotations_for_type_checkers_alone_are_no_obstacle() -> None:
    def function() -> Missing:  # type: ignore[name-defined] # noqa: F821
        ...

    assert Types(function).convert("return", {"a": 1}) == {"a": 1}
