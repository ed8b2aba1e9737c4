"""Client that compacts the shared document of a workload, and sometimes deletes and recreates it."""

from __future__ import annotations

import asyncio
import random
from typing import Final

from tallystick import Client
from tallystick.errors import NotFound, TallystickError
from tallystick_node.sim.cluster import SimCluster
from tests.seeds.features import contexts, document_editing
from tests.seeds.features.contexts import ContextRecords

PAUSE_S: Final = 5.0
"""Average time between two operations."""
_DELETED: Final = 0.15
"""Share of deletions among the operations; the others are compactions."""


class ContextAdmin:
    """Compacts, deletes and recreates the shared document."""

    def __init__(self, cluster: SimCluster, records: ContextRecords, rng: random.Random) -> None:
        self._cluster = cluster
        self._records = records
        self._rng = rng

    async def run(self, client: Client, ends_s: float) -> None:
        """Run operations until `ends_s`. At the end the document exists, if any node could be reached."""
        while self._cluster.now_s < ends_s:
            await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
            try:
                if self._rng.random() < _DELETED:
                    await self._delete(client)
                else:
                    await client.stored_context(document_editing.NAME).compact()
            except NotFound:
                guid = self._rng.randbytes(16)
                self._records.asked[guid] = document_editing.NAME
                await contexts.create_as(client, self._records, guid, document_editing.NAME)
            except TallystickError:
                continue

    async def _delete(self, client: Client) -> None:
        found = await client.describe_context(document_editing.NAME)
        self._records.to_delete.add(found.guid)
        await client.delete_context(found.name, guid=found.guid)
        self._records.deleted.add(found.guid)
