"""Text, values and rows, without a browser."""

import dataclasses
from datetime import UTC, datetime, timedelta

import pytest

from tallystick import EndpointStatus, Role, Unavailable
from tallystick_node.console import formats, limits
from tallystick_node.console.overview import Rates, node_problems, node_rows
from tallystick_node.console.widgets import ValueRows, texts_to_compare


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("a\u202eb\u200b\n", '"a\\u202eb\\u200b\\n"'),
        ({"n": 2**63 - 1, "x": [1.0, True, None]}, '{"n": 9223372036854775807, "x": [1.0, true, null]}'),
        (b"\x00a", "2 bytes: b'\\x00a'"),
        ({"$payload": "ab" * 32, "size_bytes": 1536}, "payload abababababab, 1.5 KiB"),
        ({"$payload": "no", "size_bytes": 1}, '{"$payload": "no", "size_bytes": 1}'),
        ("x" * 10**6, '"' + "x" * 199 + "…"),
    ],
    ids=range(6),
)
def test_values_are_shown_truly_and_briefly(value, shown):
    assert formats.brief(value) == shown


def test_ages_have_their_largest_unit():
    now = datetime(2026, 1, 1, tzinfo=UTC)
    ages = [formats.ago(now - timedelta(seconds=seconds), now) for seconds in (-120, -2, 59, 60, 7300, 90_000)]
    assert ages == ["in 2 min", "just now", "59 s ago", "1 min ago", "2 h ago", "1 d ago"]


def test_long_strings_are_shown_where_they_differ():
    before, after = texts_to_compare("x" * 5000 + "old" + "y" * 5000, "x" * 5000 + "new" + "y" * 5000)
    assert "xoldy" in before and "xnewy" in after and len(before) < 700


def test_a_tree_has_only_open_parts_and_keeps_them_open():
    tree, value = ValueRows(open_levels=2), {"items": list(range(10**6))}
    (items,) = tree.rows(value)
    assert (len(items["children"]), tree.open_ids) == (1, [])
    tree.set_open([items["id"]])
    more = tree.rows(value)[0]["children"][-1]
    assert more["text"] == f"Show more ({10**6 - limits.VALUE_CHILDREN:,} left)"
    tree.set_open([items["id"], more["id"]])
    assert len(tree.rows({"added": 1, **value})[1]["children"]) == 2 * limits.VALUE_CHILDREN + 1


def test_a_tree_has_a_limit_of_rows():
    def number_of(rows):
        return sum(1 + number_of(row.get("children", [])) for row in rows)

    rows = ValueRows(open_levels=5).rows([[[list(range(12))] * 12] * 12] * 12)
    assert limits.VALUE_ROWS < number_of(rows) < limits.VALUE_ROWS + 5
    assert "at most" in rows[-1]["text"]


@pytest.fixture
def status(client):
    return dataclasses.replace(
        client.status(), node_id="a", leader_id="a", role=Role.LEADER, commit_index=100, applied_index=100, alarms=()
    )


def test_rows_of_nodes_have_lag_and_silent_members(status):
    behind = dataclasses.replace(status, node_id="b", role=Role.FOLLOWER, commit_index=70, applied_index=60)
    silent = EndpointStatus(
        next(m.client_endpoint for m in status.members if m.node_id == "c"), error=Unavailable("no")
    )
    found = [EndpointStatus("x:1", behind), EndpointStatus("x:2", status), EndpointStatus("alias:2", status), silent]
    rows = [(row["node"], row["role"], row["lag"], row["rate"]) for row in node_rows(found, {"a": 1200.4})]
    assert rows == [("a", "leader", "0", "1,200"), ("b", "follower", "40", "–"), ("c", "unreachable", "–", "–")]  # noqa: RUF001


def test_rates_need_two_readings_and_are_never_negative(status):
    rates = Rates()
    readings = ((10, 100), (12, 150), (13, 20), (14, 20))
    found = [rates.update([dataclasses.replace(status, applied_index=index)], now_s) for now_s, index in readings]
    assert found == [{}, {"a": 25}, {}, {"a": 0}]


def test_alarms_and_a_missing_leader_are_sentences(status):
    assert node_problems([status]) == []
    alarmed = {"alarms": ("DISK_FULL", "ARCHIVE:cold"), "alarm_reasons": {"ARCHIVE:cold": "no bucket"}}
    leaderless, disk, archive = node_problems([dataclasses.replace(status, leader_id="", **alarmed)])
    assert "no leader" in leaderless and disk.startswith("Node a: DISK_FULL. ")
    assert archive.startswith("Node a: ARCHIVE:cold (no bucket). ")
    assert "different clusters" in node_problems([status, dataclasses.replace(status, cluster_id="other")])[0]
