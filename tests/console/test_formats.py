"""Text, values and rows, without a browser."""

from copy import replace
from datetime import UTC, datetime, timedelta

import pytest

from tallystick import EndpointStatus, Role, Unavailable
from tallystick_node.console import formats, limits
from tallystick_node.console.overview import Rates, node_problems, node_rows
from tallystick_node.console.widgets import ValueRows, changed_passages


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("a\u202eb\u200c\xa0\x9b\ud800\n", '"a\\u202eb\u200c\xa0\\x9b\\ud800\\n"'),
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


SHARED = " ".join(f"word{number}" for number in range(1000))


@pytest.mark.parametrize(
    ("before", "after", "removed", "added"),
    [
        ("x" * 5000 + "old" + "y" * 5000, "x" * 5000 + "new" + "y" * 5000, ["xoldy"], ["xnewy"]),
        (f"Ann {SHARED} yes", f"Bob {SHARED} no", ["Ann w", "9 yes"], ["Bob w", "9 no"]),
        (f"Ann {SHARED}", f"Bob {SHARED} and more", ["Ann w"], ["Bob w", "9 and more"]),
        (f"{SHARED} x {SHARED} y", f"Dear Bob, {SHARED} {SHARED}", ["9 x w", "9 y"], ["Dear Bob, w"]),
        (SHARED, f"{SHARED}!", [], ["999!"]),
    ],
    ids=range(5),
)
def test_long_strings_are_shown_wherever_they_differ(before, after, removed, added):
    for shown, changes in zip(changed_passages(before, after), (removed, added), strict=True):
        assert all(each in shown for each in changes) and len(shown) < 400, shown


def every_row(rows):
    return [each for row in rows for each in (row, *every_row(row.get("children", [])))]


@pytest.mark.parametrize(
    ("value", "end"),
    [(list(range(10**6)), "999999"), ({f"k{n}": n for n in range(51)}, "50"), ("x" * 10**7 + "end", "end")],
    ids=("list", "object", "text"),
)
def test_a_tree_has_only_open_parts_leads_to_the_end_and_stays_open(value, end):
    tree = ValueRows(open_levels=2)
    (row,) = tree.rows({"part": value})
    assert (len(row["children"]), tree.open_ids) == (1, [])
    while "children" in row:
        tree.set_open([*tree.open_ids, row["id"]])
        rows = every_row(tree.rows({"added": 1, "part": value}))
        row = next(each for each in reversed(rows) if not each["id"].endswith("."))
    assert row["text"].endswith(end) and len({each["id"] for each in rows}) == len(rows) < 600


def test_a_tree_unfolds_by_itself_only_up_to_a_limit_and_hides_no_key():
    rows = ValueRows(open_levels=5).rows([[[list(range(12))] * 12] * 12] * 12)
    assert len(rows) == 12
    assert sum(not row["id"].endswith(".") for row in every_row(rows)) <= limits.VALUE_ROWS


@pytest.fixture
def status(client):
    return replace(
        client.status(), node_id="a", leader_id="a", role=Role.LEADER, commit_index=100, applied_index=100, alarms=()
    )


def test_rows_of_nodes_have_lag_and_silent_members(status):
    behind = replace(status, node_id="b", role=Role.FOLLOWER, commit_index=70, applied_index=60)
    silent = EndpointStatus(
        next(m.client_endpoint for m in status.members if m.node_id == "c"), error=Unavailable("no")
    )
    found = [EndpointStatus("x:1", behind), EndpointStatus("x:2", status), EndpointStatus("alias:2", status), silent]
    rows = [(row["node"], row["role"], row["lag"], row["rate"]) for row in node_rows(found, {"a": 1200.4})]
    assert rows == [("a", "leader", "0", "1,200"), ("b", "follower", "40", "–"), ("c", "unreachable", "–", "–")]  # noqa: RUF001


def test_rates_need_two_readings_and_are_never_negative(status):
    rates = Rates()
    readings = ((10, 100), (12, 150), (13, 20), (14, 20))
    found = [rates.update([replace(status, applied_index=index)], now_s) for now_s, index in readings]
    assert found == [{}, {"a": 25}, {}, {"a": 0}]


def test_alarms_and_a_missing_leader_are_sentences(status):
    assert node_problems([status]) == []
    alarmed = {"alarms": ("DISK_FULL", "ARCHIVE:cold"), "alarm_reasons": {"ARCHIVE:cold": "no bucket"}}
    leaderless, disk, archive = node_problems([replace(status, leader_id="", **alarmed)])
    assert "no leader" in leaderless and disk.startswith("Node a: DISK_FULL. ")
    assert archive.startswith("Node a: ARCHIVE:cold (no bucket). ")
    assert "different clusters" in node_problems([status, replace(status, cluster_id="other")])[0]
