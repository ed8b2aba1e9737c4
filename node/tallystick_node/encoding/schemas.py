"""Check and encode the registration of a schema. `schemas/document_rules.py` checks its document."""

from __future__ import annotations

from typing import Final

from tallystick.errors import Invalid
from tallystick.log.v1 import log_pb2
from tallystick_node.core import limits
from tallystick_node.core.checks import check_bytes, check_name, check_number
from tallystick_node.core.schemas import RegisterSchema, Subject, SubjectKind
from tallystick_node.encoding.bodies import encode_fields
from tallystick_node.encoding.mutations import RESERVED_KINDS, STATE_KIND

_VERSION_MAX: Final = 2**31 - 1


def encode_schema_command(command: RegisterSchema) -> log_pb2.Command:
    """Encode the registration of a schema.

    Raises:
        Invalid: a name, a number or a length breaks a rule.
    """
    check_name("namespace", command.namespace)
    check_subject(command.subject)
    check_bytes("actor", command.actor.encode(), limits.ACTOR_BYTES)
    check_bytes("document", command.document, limits.SCHEMA_DOCUMENT_BYTES)
    check_number("version", command.version, _VERSION_MAX)
    return encode_fields(command)


def check_subject(subject: Subject) -> None:
    """Raise `Invalid` unless a schema can describe this: a custom kind of events, or a prefix of agents' names."""
    if subject.of is SubjectKind.STATE:
        if subject.name:
            check_name("subject", subject.name)
        return
    check_name("subject", subject.name)
    if subject.name == STATE_KIND or subject.name.startswith(RESERVED_KINDS):
        raise Invalid(
            f"events of kind {subject.name!r} cannot have a schema: only custom kinds can",
            metadata={"field": "subject"},
        )
