"""The servicer of teams, over a real database; consensus is left out."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tallystick.v1 import common_pb2, team_pb2
from tallystick_node.api.teams import TeamServicer
from tallystick_node.core.teams import TakeTeamCheckpoint
from tallystick_node.schemas.validators import Validators
from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog
from tallystick_node.services.schema_checks import SchemaChecks
from tallystick_node.storage.state.database import Database
from tests.unit.api.servicers import HEADERS, Context
from tests.unit.storage.state.helpers import START_MS, append, apply_each, set_op

AGENTS = 20


class Ready(ReplicatedLog):
    """Says at once that this node may answer."""

    def __init__(self) -> None:
        pass

    async def ready(self, read_from: ReadOptions) -> None:
        assert read_from.consistency is Consistency.LOCAL


async def test_others_have_a_turn_between_two_states(tmp_path: Path) -> None:
    """A thousand states take seconds to rebuild; a leader that stands still that long leads no more."""
    database = Database.open(tmp_path / "state.db")
    apply_each(database, *(append([set_op("/n", "1")], agent=f"a{number:02}") for number in range(AGENTS)))
    apply_each(database, TakeTeamCheckpoint(START_MS, "demo", "cut", b"f"))
    checks = SchemaChecks(Ready(), database.reads.registry, Validators())
    teams = TeamServicer(Ready(), database.reads, HEADERS, checks)
    request = team_pb2.ReadTeamRequest(namespace="demo", name="cut", limit=AGENTS)
    request.options.consistency = common_pb2.CONSISTENCY_LOCAL
    turns = 0
    reading = asyncio.create_task(teams.ReadTeam(request, Context()))
    while not reading.done():
        turns += 1
        await asyncio.sleep(0)
    page = await reading
    assert [state.state for state in page.states] == [b'{"n":1}'] * AGENTS
    assert turns >= AGENTS
    database.close()
