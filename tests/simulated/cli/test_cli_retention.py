"""`tallystick retention show | set | plan | run` and `agent pin | unpin` on nodes under virtual time."""

from __future__ import annotations

import json
from pathlib import Path
from typing import cast

import pytest
from click.testing import CliRunner

from tallystick import CheckpointDeletedEvent, Compacted, RetentionPolicy, Revision, ops
from tallystick._model import json_records
from tallystick.testing import SimCluster
from tallystick_node.cli import main
from tallystick_node.cli.agent.checkpoints import set_pin
from tallystick_node.cli.agent.log import _line, show_log
from tallystick_node.cli.connection import Connection
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.retention import run_now, set_policy, show_plan, show_policy
from tallystick_node.cli.units import duration
from tallystick_node.config.values import ArchiveSetting
from tests.simulated.harness.cli import Simulated


@pytest.mark.parametrize("as_json", [False, True])
def test_a_policy_is_set_planned_and_run(capsys: pytest.CaptureFixture[str], tmp_path: Path, as_json: bool) -> None:
    async def scenario(cluster: SimCluster) -> None:
        connection = cast("Connection", Simulated(cluster, as_json=as_json))

        def told() -> str:
            return capsys.readouterr().out

        async with cluster.connect() as client:
            for _ in range(12):
                await client.agent("ann").append(ops.increment("/n"))
            await client.agent("ann").checkpoint("kept")
            await client.agent("ann").fork("try", at=3)
        await show_policy(connection)
        assert '"max_mutations": 0' in (said := told()) or "everything is kept" in said
        await set_policy(connection, RetentionPolicy(86400, 5, 1 << 20, "cold"))
        said = told()
        if as_json:
            assert json.loads(said)["revision"].startswith("1.")
        else:
            assert "1 day of history, the newest 5 mutations, at most 1.0 MiB; removed history" in said
        await set_pin(connection, "ann", "kept", "main", is_pinned=True)
        said = told()
        assert json.loads(said)["revision"].startswith("1.") if as_json else "kept of ann: pinned" in said
        await show_plan(connection, "", None)
        said = told()
        if as_json:
            assert json.loads(said)["held"] == [{"hold": "branch", "seq": 4, "detail": "try"}]
        else:
            assert "branch try at 4" in said and "3 mutations would be removed" in said
        await show_plan(connection, "nobody", RetentionPolicy(max_mutations=1))
        assert told() == ("" if as_json else "0 mutations would be removed, 0 B\n")
        await run_now(connection, "")
        said = told()
        if as_json:
            assert json.loads(said)["mutations"] == 3 and str(tmp_path) in json.loads(said)["archived_to"]
        else:
            assert "ann: removed 3 mutations" in said and "starts at seq 4" in said
        await set_policy(connection, RetentionPolicy(max_mutations=1, archive="other"))
        async with cluster.connect() as client:
            await client.agent("bob").append(ops.set("/n", 1))
            await client.agent("bob").append(ops.set("/n", 2))
        with pytest.raises(CliError) as failed:
            await run_now(connection, "bob")
        assert failed.value.code is ExitCode.UNAVAILABLE and "no archive 'other'" in told()
        await set_pin(connection, "ann", "kept", "main", is_pinned=False)

    with SimCluster(nodes=1, seed=1, archives=(ArchiveSetting("cold", tmp_path),)) as cluster:
        cluster.run(scenario)


def test_a_log_that_is_shorter_than_what_is_shown_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    async def scenario(cluster: SimCluster) -> None:
        connection = cast("Connection", Simulated(cluster, as_json=True))
        async with cluster.connect() as client:
            for _ in range(12):
                await client.agent("ann").append(ops.increment("/n"))
            await client.retention.set(RetentionPolicy(max_mutations=3))
            assert [done.failure async for done in client.retention.run()] == [""]
        await show_log(connection, "ann", "main", None, 6, follow=False)
        assert [json.loads(line)["seq"] for line in capsys.readouterr().out.splitlines()] == [10, 11, 12]
        with pytest.raises(Compacted):
            await show_log(connection, "ann", "main", 6, 6, follow=False)

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.parametrize(
    "args",
    [
        [],
        ["--archive", "cold"],
        ["--keep-all", "--max-age", "1d"],
        ["--keep-all", "--archive", "cold"],
        ["--max-age", "1"],
        ["--max-age", "0d"],
        ["--max-age", "1y"],
        ["--max-size", "1MB"],
        ["--max-size", "0"],
        ["--max-size", "99999999TiB"],
        ["--max-mutations", "0"],
    ],
)
def test_a_policy_that_says_nothing_or_nonsense_is_a_usage_error(args: list[str]) -> None:
    result = CliRunner().invoke(main, ["retention", "set", *args])
    assert result.exit_code == ExitCode.USAGE and result.stderr


def test_a_plan_with_an_archive_alone_is_a_usage_error() -> None:
    result = CliRunner().invoke(main, ["retention", "plan", "--archive", "cold"])
    assert result.exit_code == ExitCode.USAGE and "--max-age" in result.stderr


def test_a_duration_is_shown_in_words() -> None:
    assert [duration(seconds) for seconds in (1, 60, 90, 3600, 86400, 30 * 86400, 7 * 86400)] == [
        "1 second", "1 minute", "90 seconds", "1 hour", "1 day", "30 days", "1 week",
    ]  # fmt: skip


def test_a_deleted_checkpoint_is_shown_as_an_event() -> None:
    event = CheckpointDeletedEvent("ann", "main", "draft", 3, Revision(1, 4), "me", 1000, Revision(1, 9))
    record = json_records.event(event)
    assert (record["type"], record["checkpoint"], record["taken"]) == ("checkpoint deleted", "draft", "1.4")
    assert _line(event).plain.startswith("checkpoint draft at 3 deleted")
