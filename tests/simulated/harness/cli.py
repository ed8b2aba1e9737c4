"""Helpers that run CLI commands on a simulated cluster."""

from __future__ import annotations

from collections.abc import Iterable

from tallystick import Client
from tallystick.schemas.known_schemas import SchemaKnowledge
from tallystick.testing import SimCluster
from tallystick_node.cli.connection import ACTOR


class Simulated:
    """A `Connection` to a simulated cluster."""

    def __init__(self, cluster: SimCluster, *, as_json: bool = True, schemas: Iterable[SchemaKnowledge] = ()) -> None:
        self._cluster = cluster
        self._schemas = schemas
        self.as_json = as_json

    def open(self, *, actor: str = ACTOR) -> Client:
        return self._cluster.connect(actor=actor, schemas=self._schemas)
