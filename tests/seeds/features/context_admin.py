"""Client that trims and compacts the shared document of a workload, and sometimes deletes and recreates it."""

from __future__ import annotations

import asyncio
import random
from typing import Final

from tallystick import Client
from tallystick.errors import NotFound, TallystickError
from tallystick_node.sim.cluster import SimCluster
from tests.seeds.features import contexts, document_editing
from tests.seeds.features.contexts import ContextRecords

PAUSE_S: Final = 3.5
"""Average time between two operations."""
_DELETED: Final = 0.1
"""Share of deletions among the operations."""
_TRIMMED: Final = 0.4
"""Share of trims among the others; the rest are compactions."""
_ROUNDS: Final = (1, 1, 2, 3)
"""How many trims or compactions follow each other at once, so that clients miss several."""


class ContextAdmin:
    """Trims, compacts, deletes and recreates the shared document."""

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
                    await self.shrink(client)
            except NotFound:
                guid = self._rng.randbytes(16)
                self._records.asked[guid] = document_editing.NAME
                await contexts.create_as(client, self._records, guid, document_editing.NAME)
            except TallystickError:
                continue

    async def shrink(self, client: Client) -> None:
        """Trim or compact the document, perhaps several times."""
        stored = client.stored_context(document_editing.NAME)
        for _ in range(self._rng.choice(_ROUNDS)):
            await (stored.trim() if self._rng.random() < _TRIMMED else stored.compact())

    async def _delete(self, client: Client) -> None:
        found = await client.describe_context(document_editing.NAME)
        self._records.to_delete.add(found.guid)
        await client.delete_context(found.name, guid=found.guid)
        self._records.deleted.add(found.guid)
