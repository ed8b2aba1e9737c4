"""Checks that several commands share, and the errors that they raise.

The checks of single fields need no state: the node that proposes a command makes them. The others are made when it is
applied, in this order: idempotency key (`idempotency.py`), lease epoch (`leases.check_epoch`), expected seq.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from tallystick.errors import AlreadyExists, Compacted, Conflict, Invalid, NotFound, Reason, StaleOwner
from tallystick_node.core import limits
from tallystick_node.core.json_values import parse_json
from tallystick_node.core.types import MAIN, Idempotency, Target

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import LogRecord
    from tallystick_node.core.workflows.records import RunRecord

_NAME: Final = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._:/@-]{{0,{limits.NAME_CHARS - 1}}}")
_THREE_NAMES: Final = re.compile(" ".join([_NAME.pattern] * 3))


def is_name(name: str) -> bool:
    """Return whether `check_name` accepts a name."""
    return _NAME.fullmatch(name) is not None


def check_name(field: str, name: str) -> None:
    """Raise `Invalid` (`INVALID_NAME`) unless a name starts with a letter or digit and has only those and `._:/@-`."""
    if _NAME.fullmatch(name) is None:
        raise Invalid(
            f"{field} {name[:50]!r} is not a valid name: use 1 to {limits.NAME_CHARS} of A-Z a-z 0-9 . "
            "_ : / @ -, starting with a letter or digit",
            reason=Reason.INVALID_NAME,
            metadata={"field": field, "limit": str(limits.NAME_CHARS)},
        )


def check_bytes(field: str, value: bytes, limit: int) -> None:
    """Raise `Invalid` (`TOO_LARGE`) if a value has more than `limit` bytes."""
    if len(value) > limit:
        raise Invalid(
            f"{field} has {len(value)} bytes, the limit is {limit}",
            reason=Reason.TOO_LARGE,
            metadata={"field": field, "limit": str(limit), "unit": "bytes"},
        )


def check_number(field: str, value: int, limit: int) -> None:
    """Raise `Invalid` (`TOO_LARGE`) if a number is greater than `limit`."""
    if value > limit:
        raise Invalid(
            f"{field} is {value}, the limit is {limit}",
            reason=Reason.TOO_LARGE,
            metadata={"field": field, "limit": str(limit)},
        )


def check_count(field: str, count: int, limit: int) -> None:
    """Raise `Invalid` (`TOO_LARGE`) if a list has more than `limit` items."""
    if count > limit:
        raise Invalid(
            f"{count} {field}, the limit is {limit}",
            reason=Reason.TOO_LARGE,
            metadata={"field": field, "limit": str(limit), "unit": "items"},
        )


def check_target(target: Target) -> None:
    """Raise `Invalid` (`INVALID_NAME`) unless namespace, agent and branch are valid names."""
    if _THREE_NAMES.fullmatch(f"{target.namespace} {target.agent} {target.branch}") is None:
        check_name("namespace", target.namespace)
        check_name("agent", target.agent)
        check_name("branch", target.branch)


def check_targets(targets: Sequence[Target], namespace: str) -> None:
    """Raise `Invalid` unless these are valid names of different logs in this namespace."""
    for target in targets:
        check_target(target)
        if target.namespace != namespace:
            raise Invalid(
                f"{target.namespace!r} and {namespace!r} are different namespaces", metadata={"field": "namespace"}
            )
    if len(set(targets)) < len(targets):
        raise Invalid("the same log is named twice", metadata={"field": "agent"})


def check_actor(actor: str) -> None:
    """Raise `Invalid` (`TOO_LARGE`) if the name of a command's author is too long."""
    check_bytes("actor", actor.encode(), limits.ACTOR_BYTES)


def check_idempotency(idempotency: Idempotency | None) -> None:
    """Raise `Invalid` if the key is too long (`TOO_LARGE`) or empty (`INVALID_REQUEST`)."""
    if idempotency is None:
        return
    if not idempotency.key:
        raise Invalid("the idempotency key is empty", metadata={"field": "idempotency_key"})
    check_bytes("idempotency_key", idempotency.key.encode(), limits.KEY_BYTES)


def check_metadata(field: str, text: bytes, kind: type[dict[str, object]] | type[list[object]]) -> None:
    """Raise `Invalid` unless the text is empty, or JSON of the type `kind` within the size limit."""
    check_bytes(field, text, limits.METADATA_BYTES)
    if text and not isinstance(parse_json(text, field), kind):
        what = "an object" if kind is dict else "a list"
        raise Invalid(f"{field} is not {what}", reason=Reason.INVALID_JSON, metadata={"field": field})


def check_expected_seq(expected_seq: int | None, head_seq: int) -> None:
    """Raise `Conflict` unless the log ends at the expected seq."""
    if expected_seq is not None and expected_seq != head_seq:
        raise Conflict(
            f"the log ends at {head_seq}, not at {expected_seq}",
            metadata={"head_seq": str(head_seq), "expected_seq": str(expected_seq)},
        )


def check_checkpoint_is_new(tables: Tables, log: LogRecord, name: str) -> None:
    """Raise `AlreadyExists` if the log has a checkpoint of this name."""
    if tables.has_checkpoint(log, name):
        raise AlreadyExists(f"checkpoint {name!r} already exists", metadata={"checkpoint": name})


def check_is_agent(log: LogRecord) -> None:
    """Raise `Invalid` if the log is a branch: an agent is deleted by its name alone."""
    if log.parent:
        raise Invalid(
            f"{log.target.branch!r} is a branch of agent {log.target.agent!r}: delete the branch, or "
            "name the agent alone",
            metadata={"field": "branch", "branch": log.target.branch},
        )


def find_log(tables: Tables, target: Target) -> LogRecord:
    """Return the record of a log.

    Raises:
        NotFound: `AGENT_NOT_FOUND` or `BRANCH_NOT_FOUND`.
    """
    log = tables.log(target)
    if log is not None:
        return log
    agent_exists = target.branch != MAIN and tables.log(target._replace(branch=MAIN)) is not None
    raise branch_not_found(target) if agent_exists else agent_not_found(target)


def agent_not_found(target: Target) -> NotFound:
    return NotFound(f"agent {target.agent!r} does not exist in {target.namespace!r}", metadata={"agent": target.agent})


def branch_not_found(target: Target) -> NotFound:
    return NotFound(
        f"agent {target.agent!r} has no branch {target.branch!r}",
        reason=Reason.BRANCH_NOT_FOUND,
        metadata={"agent": target.agent, "branch": target.branch},
    )


def branch_exists(target: Target) -> AlreadyExists:
    return AlreadyExists(
        f"agent {target.agent!r} already has a branch {target.branch!r}",
        reason=Reason.BRANCH_EXISTS,
        metadata={"agent": target.agent, "branch": target.branch},
    )


def seq_not_found(head_seq: int) -> NotFound:
    return NotFound(f"the log ends at {head_seq}", reason=Reason.SEQ_NOT_FOUND, metadata={"head_seq": str(head_seq)})


def compacted(oldest_seq: int) -> Compacted:
    """Return the error for history that retention removed; `oldest_seq` is the oldest seq whose state is retained."""
    return Compacted(
        f"history before seq {oldest_seq} was removed by retention", metadata={"oldest_seq": str(oldest_seq)}
    )


def checkpoint_not_found(target: Target, name: str) -> NotFound:
    return NotFound(
        f"agent {target.agent!r} has no checkpoint {name!r}",
        reason=Reason.CHECKPOINT_NOT_FOUND,
        metadata={"checkpoint": name},
    )


def find_writer(tables: Tables, namespace: str, for_run: str) -> RunRecord | None:
    """Return the run whose token a command has, if any. Its lease doesn't guard what it writes outside its own log."""
    run = tables.workflows.run_with_token(for_run) if for_run else None
    if for_run and (run is None or run.namespace != namespace):
        raise StaleOwner("the run that makes this write has been deleted or erased, so nothing more is stored for it")
    return run
