"""The running digest covers every field of every event, so any difference between replicas is detected."""

from __future__ import annotations

import enum
import typing

import pytest

from tallystick_node.core.logs import MutationEvent
from tallystick_node.core.payloads import PayloadEvent
from tallystick_node.core.retention import RetentionPolicy
from tallystick_node.core.schemas import Subject, SubjectKind
from tallystick_node.core.state_machine import START_DIGEST, Event, extend_digest
from tallystick_node.core.types import Applied, Target

KINDS = typing.get_args(Event)

COVERED_BY_HASH = {
    MutationEvent: {"target", "seq", "time_unix_ms", "actor", "raw"},  # the hash of a mutation is made of them
    PayloadEvent: {"chunks"},  # the id of a payload is the hash of its manifest, which lists them
}
"""Fields that the digest covers through the event's `hash`: it knows the log of a mutation by its chain."""

DIGESTS = {
    "MutationEvent": "1cbdff937da2cbaa13214300fc0105da9c4658d5996cf628b2e958baab665d73",
    "CheckpointEvent": "35b8752bd5ac02483860f7040c43b55aeb8a1e945678a7a12ca70304f77f4ba7",
    "DeletedEvent": "f77a4a2e91789be88fffa1266c040b37dc5a0d7e09113eee06bc78b21ae8a929",
    "ForkedEvent": "ab66915a123a79149499be866f571e70bc2df0385bed919d64875c0af2732336",
    "BranchDeletedEvent": "45960374acad111b6c6392ba88368c4109fd3589510120e005abd5fc93e4904c",
    "CompactedEvent": "890588ef05dc2efa60b1ebd612133ef2d43baf88b61065f82250f24eb04e70a1",
    "PinnedEvent": "404343098015f3da04b945772073ff6d9fd35ccae8378d65b5b973b594e9e5fe",
    "CheckpointDeletedEvent": "398022977fbc98703b5e6ff8648d24f358084b79723a9f04c64cac84502b086b",
    "LeaseEvent": "43d112673330b7faee46608c79ff60f082706eff63dbb4fd7e26d7c0368c7861",
    "ContextEvent": "bfc90d2889e3b2cb882d8d2e081ca3b6ec1a07cd334e31acd461b46bcd86310e",
    "WriterIdsEvent": "db5d19b0bc38ade4bd2bbe634e6e17cf542152e1774e41a53d8ccff6045c16ff",
    "TeamCheckpointEvent": "4c0f4e0a919a4f350c2708e29538991611864ab9c85bf57c435b66d5a80a0c20",
    "TeamCheckpointDeletedEvent": "accfcd1fefe62f6b833092403902d7e12bddd0bfb9cac02ef67c5f5b5e3508da",
    "PayloadEvent": "d47f982acc5a04759d48d2bf18fe6c179f51c6eca377a9e2edd3f3e2097f58ff",
    "PayloadsCollectedEvent": "916a4822c66f95278963c4b7214fee520ea15ef07490f17c4c59e92a33f61d45",
    "RetentionEvent": "b0a7a1789b3aaf1661fbb401ae61b7cb2db1b380754278e01dafc775fdc69234",
    "AccessEvent": "a73e159f0fe130b7f9dd0c2826bf9908e90b6121550b79a02f9ec001d7013db1",
    "SchemaEvent": "1b5648ea86b58668b107a7bd39ac4d09e8d46335bce6ff0ab08bcfb4f0d37e98",
    "WorkflowEvent": "648a30705207049f09c54c1d408bb5411549ad2450a1fe5bcb60fe518b901712",
}
"""The digest after one event of each kind, as `make` makes it: it never changes, or nodes of two versions differ."""


def make(hint: object, number: int, *, other: bool = False) -> object:
    """A value of a field's type, made of the field's place; another one if `other`."""
    number += 100 if other else 0
    if hint is int:
        return number + 1
    if hint is str:
        return f"text-{number}"
    if hint is bytes:
        return f"bytes-{number}".encode()
    if hint is bool:
        return other
    if hint is Target:
        return Target("space", f"agent-{number}", "main")
    if hint is RetentionPolicy:
        return RetentionPolicy(1, 2, 3, f"archive-{number}")
    if hint is Subject:
        return Subject(SubjectKind.STATE, f"subject-{number}")
    assert isinstance(hint, type)
    assert issubclass(hint, enum.IntEnum)
    return list(hint)[1 if other else 0]


def fields(kind: type) -> dict[str, object]:
    return typing.get_type_hints(kind, localns={"Target": Target})


def make_event(kind: type, changed: str = "") -> Event:
    values = {name: make(hint, place, other=name == changed) for place, (name, hint) in enumerate(fields(kind).items())}
    return kind(**values)


def digest(event: Event) -> str:
    return extend_digest(START_DIGEST, 7, [Applied(None, (event,))]).hex()


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_a_change_of_any_field_changes_the_digest(kind: type) -> None:
    plain = digest(make_event(kind))
    same = {name for name in fields(kind) if digest(make_event(kind, name)) == plain}
    assert same == COVERED_BY_HASH.get(kind, set())


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_the_digest_of_an_event_is_the_released_one(kind: type) -> None:
    assert digest(make_event(kind)) == DIGESTS[kind.__name__]
