"""Converters by field names: none forgets a field of either class, and no type changes by itself."""

from __future__ import annotations

import importlib
import pkgutil
import re
from dataclasses import dataclass
from typing import get_args

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

import tallystick
import tallystick_node
from tallystick._model import convert
from tallystick._model.causality import Observed, ObservedLog, observed_message
from tallystick._model.fields import CONVERTERS, Converter, Fields, types_of
from tallystick.v1.state_pb2 import AgentDeleted, CheckpointInfo
from tallystick_node.api import watch_events
from tallystick_node.core.access import AccessEvent
from tallystick_node.core.contexts import WriterIdsEvent
from tallystick_node.core.logs import MutationEvent
from tallystick_node.core.payloads import PayloadEvent, PayloadsCollectedEvent
from tallystick_node.core.state_machine import Event
from tallystick_node.core.workflows.records import WorkflowEvent

TYPES = {
    FieldDescriptor.CPPTYPE_BOOL: "bool",
    FieldDescriptor.CPPTYPE_INT32: "int",
    FieldDescriptor.CPPTYPE_INT64: "int",
    FieldDescriptor.CPPTYPE_UINT32: "int",
    FieldDescriptor.CPPTYPE_UINT64: "int",
}


def find_mistakes(converter: Converter) -> list[str]:
    """Return what a converter forgets or converts to another type, as sentences."""
    sources, targets = types_of(converter.source), types_of(converter.target)
    copied = list(converter.copied())
    read = {path.split(".")[0] or name for name, path, _ in copied} | {*converter.given, *converter.omit}
    mistakes = [f"does not read {name}" for name in sources if name not in read]
    mistakes += [f"has no source for {name}" for name, path, _ in copied if not has(converter.source, path)]
    mistakes += [f"has no field {name}" for name in {*converter.given, *converter.rules} - {*targets}]
    mistakes += [f"omits {name}, which is in neither class" for name in {*converter.omit} - {*sources, *targets}]
    for name, path, function in copied:
        if function is None and path in sources:
            source, target = type_name(converter.source, path), type_name(converter.target, name)
            if source != target:
                mistakes.append(f"copies {path}, {source}, to {name}, {target}")
    return mistakes


def has(owner: type, path: str) -> bool:
    first = path.split(".")[0]
    return not path or first in types_of(owner) or isinstance(getattr(owner, first, None), property)


def type_name(owner: type, name: str) -> str:
    """Return the type of a single value of a field, without None."""
    if not issubclass(owner, Message):
        type_ = types_of(owner)[name].removesuffix(" | None")
        return re.sub(r"^tuple\[(\w+), \.\.\.\]$", r"\1", type_)
    field = owner.DESCRIPTOR.fields_by_name[name]
    if field.message_type is not None:
        return field.message_type.name
    if field.cpp_type == FieldDescriptor.CPPTYPE_STRING:
        return "bytes" if field.type == FieldDescriptor.TYPE_BYTES else "str"
    return field.enum_type.name if field.enum_type is not None else TYPES[field.cpp_type]


def load_modules() -> None:
    """All but those that need a framework."""
    for package in (tallystick, tallystick_node):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not re.search(r"__main__|_pb2|pytest|\.integrations\.|\.savers", module.name):
                importlib.import_module(module.name)


@pytest.mark.slow
def test_no_converter_forgets_a_field():
    load_modules()
    assert len(CONVERTERS) > 15
    mistakes = {f"{each.source.__name__} -> {each.target.__name__}": find_mistakes(each) for each in CONVERTERS}
    assert {pair: found for pair, found in mistakes.items() if found} == {}


@dataclass
class Point:
    seq: int
    name: str | None
    tail: tuple[int, ...] = ()


def test_a_forgotten_field_is_found():
    made = Fields()(AgentDeleted, Point, seq="last_seq", tail="actor", omit=("wrong",), extra="seq")
    CONVERTERS.remove(made)
    assert find_mistakes(made) == [
        "does not read time_unix_ms",
        "does not read revision",
        "has no source for name",
        "has no field extra",
        "omits wrong, which is in neither class",
        "copies actor, str, to tail, int",
    ]


@dataclass(frozen=True, slots=True)
class Checked:
    seq: int

    def __post_init__(self):
        if not self.seq:
            raise ValueError("no seq")


@dataclass(frozen=True, slots=True)
class Named:
    seq: int
    name: str = "default"


def test_checks_and_defaults_of_a_class_with_slots_apply():
    checked, named = Fields()(CheckpointInfo, Checked), Fields()(CheckpointInfo, Named, omit=("name",))
    del CONVERTERS[-2:]
    assert named(CheckpointInfo(seq=3, name="given")) == Named(3, "default")
    with pytest.raises(ValueError, match="no seq"):
        checked(CheckpointInfo())


def test_a_field_that_is_absent_is_none():
    taken = CheckpointInfo(seq=3, metadata=b"null")
    assert convert.checkpoint(taken).observed is None
    taken.observed.logs.add(agent="planner", seq=2)
    assert convert.checkpoint(taken).observed == Observed((ObservedLog("planner", 2),))
    assert observed_message(convert.checkpoint(taken).observed) == taken.observed


def test_each_event_that_is_watched_has_a_message():
    unwatched = {
        MutationEvent,
        WriterIdsEvent,
        AccessEvent,
        PayloadEvent,
        PayloadsCollectedEvent,
        WorkflowEvent,
    }  # a mutation depends on the client
    assert set(get_args(Event)) == {*watch_events._EVENTS} | unwatched
