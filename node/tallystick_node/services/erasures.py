"""Use case of erasing an agent: commit the erasure. Each node then cleans its files (`erased_files.py`)."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from tallystick_node.access.owned_names import questions_prefix
from tallystick_node.consensus.members import Members
from tallystick_node.consensus.replica import Replica
from tallystick_node.core import limits
from tallystick_node.core.erasures import EraseAgent, EraseResult
from tallystick_node.core.types import Idempotency, Target
from tallystick_node.services.applier import Outcomes
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.state.erasures import SqlErasureTables

ERASE_VERSION: Final = 4
"""Version of the cluster that reads `EraseAgent`."""
ERASED_KEYS_VERSION: Final = 5
"""Version of the cluster that reads `EraseAgent.keeps_keys`."""

_FINGERPRINT: Final = hashlib.sha256(b"erase").digest()[:16]
"""The same for all requests, since the name of the receipt covers the agent."""


@dataclass(frozen=True, slots=True)
class Erased:
    """The result of the command, the members, and what the state still has that may be the agent's."""

    result: EraseResult
    members: Members
    team_checkpoints: Sequence[str]
    unreferenced_payloads: int


class ErasureService:
    """Commits erasures."""

    def __init__(
        self, log: ReplicatedLog, reads: SqlErasureTables, clock_ms: Callable[[], int], replica: Replica[Outcomes]
    ) -> None:
        self._log = log
        self._reads = reads
        self._clock_ms = clock_ms
        self._replica = replica

    async def erase(self, target: Target, key: str, epoch: int, actor: str, timeout_s: float) -> Erased:
        """Commit one command of an erasure.

        Raises:
            NotFound: there never was such an agent.
            StaleOwner: another client holds its lease.
            Unavailable: `BEHIND`, a member has an older version; or as `ReplicatedLog.propose`.
        """
        command = EraseAgent(0, target, questions_prefix(target.agent), Idempotency(key, _FINGERPRINT), epoch, actor)
        await self._log.wait_version(ERASE_VERSION, "erasing an agent", timeout_s)
        keeps_keys = await self._log.has_version(ERASED_KEYS_VERSION, timeout_s)
        command = replace(command, time_unix_ms=self._clock_ms(), keeps_keys=keeps_keys)
        result = await self._log.submit(command, timeout_s, EraseResult)
        return self._log.read_or_stop(
            lambda: Erased(
                result,
                self._replica.members,
                self._reads.team_checkpoints(command, is_alone=False)[: limits.PAGE_ITEMS],
                self._reads.unreferenced_payloads(target.namespace),
            )
        )
