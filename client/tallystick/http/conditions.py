"""Conditional writes: the two tags of a state, and the headers that name one."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from starlette.requests import Request

from tallystick._client import Client
from tallystick._client_state.calls import calls_of
from tallystick._model.json import ObjectLike
from tallystick._model.log import MAIN, Appended, Checkpoint, Mutation
from tallystick.agents import checkpoints, writes
from tallystick.errors import Conflict, Invalid, NotFound, Reason
from tallystick.leases.write_epoch import WriteEpoch
from tallystick.v1 import common_pb2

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


class ConditionalWriter:
    """Writes to a log if it matches an `If-Match` header. The nodes compare the tag when they apply the write."""

    def __init__(self, client: Client, agent: str, branch: str, if_match: str | None) -> None:
        tag = _TAG.fullmatch((if_match or "").strip())
        if if_match is not None and tag is None:
            text = f'If-Match must be one ETag, such as "17", or one {STATE_TAG}'
            raise Invalid(text, metadata={"field": "If-Match"})
        self._seq = int(tag["seq"]) if tag else None
        self._hash = bytes.fromhex(tag["hash"] or "") if tag else b""
        log, calls = client.agent(agent, branch=branch), calls_of(client)
        ref = common_pb2.AgentRef(namespace=log.namespace, agent=agent, branch="" if branch == MAIN else branch)
        self._writer = writes.Writer(calls, ref, log.name, log.branch, WriteEpoch(), calls.actor)

    async def append(self, mutation: Mutation, key: str | None) -> Appended:
        """Append a mutation, as `Agent.append_many` does."""
        with self._log_of_tag():
            return await writes.append(self._writer, [mutation], None, None, self._seq, key, None, self._hash)

    async def checkpoint(self, name: str, metadata: ObjectLike | None, key: str | None) -> Checkpoint:
        """Create a checkpoint, as `Agent.checkpoint` does."""
        writer = self._writer
        request = writes.checkpoint_request(name, metadata, writer.calls.observing.record(writer.name, writer.branch))
        request.expected_hash = self._hash
        with self._log_of_tag():
            return await checkpoints.create(writer, request, self._seq, key, None)

    @contextmanager
    def _log_of_tag(self) -> Iterator[None]:
        """Report a missing log as a failed condition, if the tag has a hash."""
        try:
            yield
        except NotFound as error:
            if not self._hash or error.reason not in (Reason.AGENT_NOT_FOUND, Reason.BRANCH_NOT_FOUND):
                raise
            metadata = {"head_seq": "0", "expected_seq": str(self._seq)}
            raise Conflict("the tag belongs to a log that doesn't exist any more", metadata=metadata) from None
