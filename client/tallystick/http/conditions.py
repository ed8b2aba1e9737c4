"""Conditional writes: the two tags of a state, and the headers that name one."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

from starlette.requests import Request

from tallystick._model.log import Consistency
from tallystick.agents.agent import Agent
from tallystick.errors import Conflict, Invalid, NotFound

STATE_TAG: Final = "State-Tag"

_HASH_BYTES: Final = 8
_TAG: Final = re.compile(  # A proxy that compresses makes a tag weak.
    r'(?P<quote>(?:W/)?")?(?P<seq>[0-9]{1,18})(?:-(?P<hash>[0-9a-f]{16}))?(?(quote)")'
)


def tags(seq: int, log_hash: bytes) -> dict[str, str]:
    """Return the headers that name a point of a log. A new agent of the same name repeats its seq, but not its hash."""
    return {"ETag": f'"{seq}"', STATE_TAG: f'"{seq}-{log_hash[:_HASH_BYTES].hex()}"' if seq else '"0"'}


def refuse_other_conditions(request: Request, *, takes_if_match: bool = False) -> None:
    """Raise `Invalid` if a write has a condition that its route would not check."""
    for name, most in (("If-Match", int(takes_if_match)), ("If-None-Match", 0), ("If-Unmodified-Since", 0)):
        if len(request.headers.getlist(name)) > most:
            raise Invalid(
                f"this path can't check {'more than one' if most else 'the header'} {name}",
                metadata={"field": name},
                advice='Only appends and checkpoints take a condition, as one If-Match. "0" stands for an empty log.',
            )


async def expected_seq(log: Agent, if_match: str | None) -> int | None:
    """Return the seq in an `If-Match` header, for the nodes to compare. A hash in it is compared here."""
    if if_match is None:
        return None
    if (tag := _TAG.fullmatch(if_match.strip())) is None:
        raise Invalid(f'If-Match must be one ETag, such as "17", or one {STATE_TAG}', metadata={"field": "If-Match"})
    seq, head_seq = int(tag["seq"]), 0
    if tag["hash"] is None:
        return seq
    with suppress(NotFound):
        head = await log.read(paths=["/-"], consistency=Consistency.LINEARIZABLE)  # This path selects next to nothing.
        head_seq = head.seq
        # If the log is longer, the nodes refuse the write, or recognize it as a repetition by its key.
        if head_seq > seq or (head_seq == seq and head.hash.hex().startswith(tag["hash"])):
            return seq
    raise Conflict(
        "the tag belongs to another log, or to one that has been deleted",
        metadata={"head_seq": str(head_seq), "expected_seq": str(seq)},
    )
