"""Migrate the stored state of an agent to the schema version of a program, before the program writes to it.

- The migration is a mutation of its own, which replaces the state and requires that the log has not changed. So no
  write is lost, and an undo of later changes does not undo it.
- Its idempotency key is derived from log, seq and version, so only one of several concurrent migrations is applied.
- States of a newer version are never written.
- Nothing is written with an unregistered version, since its schema would be unknown later.
"""

from __future__ import annotations

import hashlib
from typing import Final

from tallystick import ops
from tallystick._client_state.calls import ClientCalls
from tallystick._model import convert
from tallystick._model.json import decode, encode
from tallystick._model.log import MAIN, Consistency, Mutation, Snapshot
from tallystick._model.schemas import CAUSE, subject_message
from tallystick.errors import Conflict, Invalid, NotFound, Reason
from tallystick.history.diff import digest, same
from tallystick.history.diff_operations import noop_operation
from tallystick.schemas.migration_results import MigrationResult
from tallystick.schemas.upcasters import BEFORE_SCHEMAS, UpcasterChain
from tallystick.schemas.version_cache import LogName, has_no_state, newer
from tallystick.v1 import common_pb2, schema_pb2, state_pb2

ATTEMPTS: Final = 8
"""Maximum number of attempts when other clients append meanwhile."""

_KEY_CHARS: Final = 32
_UNWRITTEN: Final = digest({})


class StateMigrator:
    """Migrates the state of one log. `epoch` is that of the lease for its writes; 0: none."""

    def __init__(self, calls: ClientCalls, ref: common_pb2.AgentRef, *, actor: str, epoch: int) -> None:
        self._calls = calls
        self._ref = ref
        self._actor = actor
        self._epoch = epoch

    @property
    def _log(self) -> LogName:
        return self._ref.agent, self._ref.branch or MAIN

    async def ready(
        self, chain: UpcasterChain, expected_seq: int | None, timeout_s: float | None, *, may_be_decided: bool
    ) -> int | None:
        """Migrate the state if the program may not write it as it is, and return the `expected_seq` for its next write.

        If the migration moved the end of the log, a write that expects the upcasted state gets the new end. Any other
        write keeps its `expected_seq` and will be refused, since it was based on the old format.

        Args:
            may_be_decided: the write has an idempotency key of its caller, and may have been applied before to an older
                state. Then a newer version is not refused here but by the nodes.

        Raises:
            Conflict: `STATE_VERSION`, the state has a newer version; `SEQ_CONFLICT`, other clients kept appending.
            NotFound: `SCHEMA_NOT_FOUND`, the version of this program is not registered.
            Invalid: an upcaster is missing; `SCHEMA_VIOLATION`, the migrated state is not valid.
        """
        versions = self._calls.versions
        if not versions.is_current(self._log):
            await self.check_registered(chain, timeout_s)
            stored = await self._stored_version(timeout_s)
            if stored is not None and stored > chain.version and not may_be_decided:
                raise newer(chain, stored)
            if stored == chain.version:
                versions.mark_current(self._log, stored)
            elif stored is not None and not chain.is_unchanged(stored):
                await self.bring(chain, chain.version, timeout_s, only_at=expected_seq)
        return versions.expected(self._log, expected_seq)

    async def bring(
        self, chain: UpcasterChain, to_version: int, timeout_s: float | None, *, only_at: int | None = None
    ) -> MigrationResult | None:
        """Migrate the state to a version, unless it has that version, a newer one, or is empty.

        Returns None if the agent does not exist.

        Args:
            only_at: do nothing unless the log ends here, since the following write will be refused.

        Raises:
            Conflict: other clients kept appending.
            Invalid: an upcaster is missing; `SCHEMA_VIOLATION`, the migrated state is not valid.
        """
        for _ in range(ATTEMPTS):
            try:
                head = await self._head(timeout_s)
            except NotFound as error:
                if error.reason is not Reason.AGENT_NOT_FOUND:
                    raise
                return None
            is_elsewhere = only_at is not None and head.seq != only_at
            if head.state_version >= to_version or is_elsewhere or has_no_state(head):
                return MigrationResult(head.state_version, head.state_version, head.seq, head.seq)
            try:
                seq = await self._append(chain, head, to_version, timeout_s)
            except (Conflict, Invalid) as error:
                if error.reason not in (Reason.SEQ_CONFLICT, Reason.KEY_REUSED, Reason.STATE_VERSION):
                    raise
                continue
            if to_version == chain.version:
                self._calls.versions.mark_current(self._log, to_version)
                self._calls.versions.saw_migration(self._log, seq)
            return MigrationResult(head.state_version, to_version, head.seq, seq)
        raise Conflict(f"other clients wrote to the log during each of {ATTEMPTS} attempts; retry, or use a lease")

    async def upcast(self, chain: UpcasterChain, state_json: bytes, seq: int, timeout_s: float | None) -> bytes:
        """Migrate a state, which the log had at a seq, to the version of this program, and return it.

        Raises:
            NotFound: the log has no such seq.
            Invalid: an upcaster is missing.
        """
        stored = await self.version_at(seq, timeout_s)
        return encode(chain.bring(decode(state_json), stored)) if stored < chain.version else state_json

    async def version_at(self, seq: int | None, timeout_s: float | None) -> int:
        """Return the schema version of the state at a seq; None: at the end of the log.

        Raises:
            NotFound: the log has no such seq.
        """
        return (await self._read(timeout_s, seq=seq, digest_only=True)).state_version

    async def _append(self, chain: UpcasterChain, head: Snapshot, to_version: int, timeout_s: float | None) -> int:
        state = chain.bring(head.state, head.state_version, to_version)
        is_same = same(state, head.state)
        cause = f"{CAUSE}{chain.subject}: {head.state_version} to {to_version}"
        change = noop_operation(head.state) if is_same else ops.replace(state)
        mutation = Mutation.of(change, cause=cause, schema_version=to_version)
        request = state_pb2.AppendRequest(
            agent=self._ref,
            mutations=map(convert.mutation_message, self._calls.outgoing(self._ref.agent, (mutation,))),
            idempotency_key=self._key(head.seq, to_version),
            expected_seq=head.seq,
            epoch=self._epoch,
            actor=self._actor,
        )
        answer = await self._calls.write(
            lambda node: node.state.Append, request, key=request.idempotency_key, timeout_s=timeout_s
        )
        self._calls.session.saw(answer.revision)
        self._calls.observing.record_write(*self._log, answer.first_seq, answer.last_seq, answer.hash)
        return answer.last_seq

    async def check_registered(self, chain: UpcasterChain, timeout_s: float | None) -> None:
        """Check that the version of this program is registered. A node is asked only once for each client.

        Raises:
            NotFound: `SCHEMA_NOT_FOUND`, it is not registered.
        """
        if self._calls.versions.is_registered(chain):
            return
        consistency = Consistency.LINEARIZABLE
        request = schema_pb2.GetSchemaRequest(
            namespace=self._ref.namespace,
            options=self._calls.session.read_options(consistency),
            subject=subject_message(chain.subject),
            version=chain.version,
        )
        await self._calls.read(
            lambda node: node.schemas.GetSchema, request, consistency=consistency, timeout_s=timeout_s
        )
        self._calls.versions.saw_registered(chain)

    def _key(self, seq: int, to_version: int) -> str:
        """Return an idempotency key, the same for all clients that migrate this log from this seq."""
        named = "\0".join(["migrate", self._ref.namespace, *self._log, str(seq), str(to_version)])
        return hashlib.sha256(named.encode()).hexdigest()[:_KEY_CHARS]

    async def _stored_version(self, timeout_s: float | None) -> int | None:
        """Return the version of the current state; None if nothing was written to it yet."""
        try:
            head = await self._read(timeout_s, digest_only=True)
        except NotFound as error:
            if error.reason is not Reason.AGENT_NOT_FOUND:
                raise
            return None
        is_old = head.state_version != BEFORE_SCHEMAS or head.state_digest != _UNWRITTEN
        return head.state_version if is_old else None

    async def _head(self, timeout_s: float | None) -> Snapshot:
        return convert.snapshot(await self._read(timeout_s, digest_only=False))

    async def _read(
        self, timeout_s: float | None, *, digest_only: bool, seq: int | None = None
    ) -> state_pb2.ReadResponse:
        consistency = Consistency.LINEARIZABLE
        request = state_pb2.ReadRequest(
            agent=self._ref, options=self._calls.session.read_options(consistency), digest_only=digest_only
        )
        if seq is not None:
            request.seq = seq
        return await self._calls.read(
            lambda node: node.state.Read, request, consistency=consistency, timeout_s=timeout_s
        )
