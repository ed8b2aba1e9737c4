"""The types that an allowed class brings with it, and the warning for the others."""

from __future__ import annotations

import enum
import importlib
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NamedTuple, NewType, TypedDict

import pytest
from langchain_core.agents import AgentAction, AgentFinish
from langchain_core.outputs import Generation
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from pydantic import BaseModel

from tallystick import Invalid
from tallystick.integrations.langgraph.saver import allowed
from tests.integrations.langgraph.graphs import chain, delta_state, put, say, thread, values_of
from tests.integrations.langgraph.test_loading import Cipher

if TYPE_CHECKING:
    from decimal import Context

Mood = enum.Enum("Mood", "GOOD")
Size = enum.Enum("Size", "LARGE")
Color = enum.Enum("Color", "RED")
Unused = enum.Enum("Unused", "ONE")
Shade = NewType("Shade", Color)


class Point(NamedTuple):
    size: Literal[Size.LARGE]


class Details(TypedDict):
    shade: Shade


class Answer(BaseModel):
    mood: Mood
    follow_up: Answer | None = None


@dataclass
class Report:
    answers: dict[str, Sequence[Annotated[Answer, Unused]]]
    point: Point | None
    details: Details
    anything: Any = None
    context: Context | None = None
    process: subprocess.Popen | None = None
    kind: type[Unused] | None = None
    make: Callable[[], Unused] | None = field(default=None)
    usual: ClassVar[Unused]


def warnings_of(caplog):
    return [each.getMessage() for each in caplog.records if each.name == "tallystick"]


@pytest.mark.parametrize("given", [Report, (__name__, "Report")])
def test_a_class_allows_the_data_classes_of_its_fields_and_no_others(given):
    names = {name for _, name in allowed.names_with_field_classes([given])}
    assert names == {"Report", "Answer", "Mood", "Point", "Size", "Color"}


def test_objects_come_back_with_their_fields(new_saver, caplog):
    report = Report({"a": [Answer(mood=Mood.GOOD)]}, Point(Size.LARGE), {"shade": Color.RED})
    config = put(new_saver(allowed_types=[Report]), thread(), {"report": report})
    assert values_of(new_saver(allowed_types=[Report]), thread()) == {"report": report}
    assert warnings_of(caplog) == []

    put(new_saver(), config, {"report": Report({}, None, {}, anything=Unused.ONE)})
    with pytest.raises(Invalid, match=r"allowed_types=\[Unused\]"):
        new_saver(allowed_types=[Report]).get_tuple(thread())


def test_data_classes_of_langchain_need_no_listing(saver, new_saver, caplog):
    steps = [AgentAction("search", "tea", ""), AgentFinish({"a": 1}, ""), Generation(text="hi")]
    put(saver, thread(), {"steps": steps})
    assert (values_of(new_saver(), thread()), warnings_of(caplog)) == ({"steps": steps}, [])
    assert all(
        getattr(importlib.import_module(module), name).__module__ == module for module, name in allowed.OF_LANGCHAIN
    )


@pytest.mark.parametrize("durability", ["async", "exit"])
@pytest.mark.parametrize("snapshot_frequency", [1, 1000])
def test_writing_a_class_that_cannot_be_loaded_warns_once(saver, caplog, durability, snapshot_frequency):
    graph = chain(saver, delta_state(snapshot_frequency), a=say(Answer(mood=Mood.GOOD)))
    for name in "ab":
        graph.invoke({"log": []}, thread(name), durability=durability)
    (warning,) = warnings_of(caplog)
    assert "`allowed_types=[Answer, Mood]`" in warning


def test_the_warning_follows_the_rules_of_the_serializer(new_saver, caplog):
    put(new_saver(serde=JsonPlusSerializer(allowed_msgpack_modules=True)), thread("a"), {"mood": Mood.GOOD})
    put(new_saver().with_allowlist([(__name__, "Mood")]), thread("b"), {"mood": Mood.GOOD})
    assert warnings_of(caplog) == []
    strict = EncryptedSerializer(Cipher(), JsonPlusSerializer(allowed_msgpack_modules=None))
    put(new_saver(serde=strict), thread("c"), {"nested": {"a": Mood.GOOD, "b": {Size.LARGE}}})
    assert ["`allowed_types=[Mood, Size]`" in each for each in warnings_of(caplog)] == [True]


def test_an_allowed_class_that_cannot_be_imported_warns(new_saver, caplog):
    @dataclass
    class Local:
        n: int

    put(new_saver(allowed_types=[Local]), thread(), {"value": Local(1)})

    assert ["Local. Define them at the top level" in each for each in warnings_of(caplog)] == [True]
