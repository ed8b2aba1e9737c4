"""The tools for agents."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from tallystick import ops


def change(op, path, *value):
    return {"op": op, "path": path} | ({"value": value[0]} if value else {})


def test_every_operation_reaches_the_state_and_the_log(host, client, name):
    operations = [
        change("replace", "", {"gone": 1, "list": [2]}),
        change("set", "/a~1b/c", None),
        change("add", "/list", "ignored"),
        change("delete", "/gone"),
        change("merge", "/m", {"x": 1}),
        change("append", "/list", 3),
        change("insert", "/list/0", 1),
        change("increment", "/n", 2.5),
    ]
    assert host.call("append", agent=name, operations=operations, expected_seq=0, cause="why") == {"seq": 1}
    state = {"a/b": {"c": None}, "list": [1, 2, 3], "m": {"x": 1}, "n": 2.5}
    assert client.agent(name).read().state == state
    assert host.call("read_state", agent=name) == {"seq": 1, "value": state}
    assert host.call("read_state", agent=name, path="/list/1") == {"seq": 1, "value": 2}
    client.agent(name).record("note", {"k": b"\xff"})
    first, second = host.call("read_log", agent=name)["mutations"]
    assert (first["actor"], first["cause"]) == ("mcp", "why")
    assert first["operations"] == [each for each in operations if each["op"] != "add"]
    assert (second["seq"], second["event"], second["payload"]) == (2, "note", {"k": "\ufdd0base64:/w=="})


def test_values_are_stored_as_they_were_sent(host, client, name):
    values = ["[1]", "null", "7", '{"a": 1}', "", "é\n😀", 2**63, 1.0, True, {"$ref": "x"}]
    host.call("append", agent=name, operations=[change("append", "/v", each) for each in values])
    assert repr(client.agent(name).read().state["v"]) == repr(values)


def test_bytes_that_were_read_can_be_written_back(host, client, name):
    values = [b"plain", bytes(range(256)), "\ufdd0bytes:a text"]
    client.agent(name).append(ops.set("/old", values), checkpoint="c", metadata={"b": b"x"})
    read = host.call("read_state", agent=name, path="/old")["value"]
    host.call("append", agent=name, operations=[change("set", "/new", read)])
    assert client.agent(name).read().state["new"] == values
    assert host.call("diff_states", agent=name, from_seq=1)["changes"] == [change("add", "/new", read)]
    assert host.call("list_checkpoints", agent=name)["checkpoints"][0]["metadata"] == {"b": "\ufdd0bytes:x"}
    assert host.call("undo", agent=name, expected_seq=2)["changes"][0]["before"] == read


def test_of_writers_that_read_the_same_seq_one_wins(host, client, name):
    client.agent(name).append(ops.set("/n", 0))
    arguments = {"agent": name, "operations": [change("increment", "/n", 1)], "expected_seq": 1}
    with ThreadPoolExecutor(6) as pool:
        outcomes = list(pool.map(lambda _: host.outcome("append", **arguments), range(6)))
    refusals = [record for is_error, record in outcomes if is_error]
    assert [(each["error"], each["head_seq"]) for each in refusals] == [("SEQ_CONFLICT", 2)] * 5
    assert "read_state" in refusals[0]["advice"]
    assert client.agent(name).read().state == {"n": 1}


def test_checkpoints_branches_and_differences(host, client, name):
    client.agent(name).append(ops.set("/plan", "a"))
    assert host.error("create_checkpoint", agent=name, name="c", expected_seq=5)["error"] == "SEQ_CONFLICT"
    assert host.call("create_checkpoint", agent=name, name="c", metadata={"k": 1}) == {"checkpoint": "c", "seq": 1}
    assert client.agent(name).get_checkpoint("c").metadata == {"k": 1}
    client.agent(name).append(ops.set("/plan", "b"))
    assert host.error("create_checkpoint", agent=name, name="c")["error"] == "CHECKPOINT_EXISTS"
    for branch, point in (("at-c", {"checkpoint": "c"}), ("at-1", {"seq": 1}), ("end", {})):
        host.call("fork", agent=name, new_branch=branch, **point)
    branches = host.items("list_branches", "branches", agent=name, limit=1)
    assert [(each["branch"], each["seq"]) for each in branches] == [("at-1", 1), ("at-c", 1), ("end", 2), ("main", 2)]
    host.call("append", agent=name, branch="at-c", operations=[change("set", "/plan", "c")])
    assert host.call("read_state", agent=name)["value"] == {"plan": "b"}
    assert host.call("read_state", agent=name, checkpoint="c") == {"seq": 1, "value": {"plan": "a"}}

    def changes(**points):
        return [(each.get("before"), each["value"]) for each in host.items("diff_states", "changes", **points)]

    assert changes(agent=name, from_checkpoint="c") == [("a", "b")]
    assert changes(agent=name, from_seq=2, to_checkpoint="c") == [("b", "a")]
    assert changes(agent=name, from_seq=0, to_seq=1) == [(None, "a")]
    assert changes(agent=name, to_branch="at-c") == [("b", "c")]


def test_undo_takes_back_one_change_for_each_seq(host, client, name):
    agent = client.agent(name)
    agent.append(ops.increment("/n", 1))
    agent.append(ops.increment("/n", 10))
    assert host.call("undo", agent=name, expected_seq=2)["seq"] == 3
    assert host.error("undo", agent=name, expected_seq=2)["head_seq"] == 3
    assert agent.read().state == {"n": 1}
    host.call("undo", agent=name, expected_seq=3)
    assert "no change to undo" in host.error("undo", agent=name, expected_seq=4)["message"]
    assert (agent.read().state, [each.actor for each in agent.log()][2:]) == ({}, ["mcp", "mcp"])


def test_a_lease_keeps_the_model_out(host, client, name):
    agent, operations = client.agent(name), [change("set", "/n", 2)]
    with agent.lease(ttl_s=60, holder="worker-1"):
        agent.append(ops.set("/n", 1))
        assert host.call("list_agents", prefix=name)["agents"][0]["lease_holder"] == "worker-1"
        assert "fork a branch" in host.error("append", agent=name, operations=operations)["advice"]
        host.call("fork", agent=name, new_branch="try")
        host.call("append", agent=name, branch="try", operations=operations)
    assert agent.read().state == {"n": 1}


def test_the_schema_of_a_state_is_checked(host, client, name):
    client.schemas.register(f"state of {name}", {"type": "object", "properties": {"n": {"type": "integer"}}})
    client.agent(name).append(ops.set("/n", 1), schema_version=1)
    assert host.error("append", agent=name, operations=[change("set", "/n", "x")])["error"] == "SCHEMA_VIOLATION"
    host.call("append", agent=name, operations=[change("set", "/n", 2)])
    host.call("undo", agent=name, expected_seq=2)
    assert (client.agent(name).read().state, client.agent(name).read().state_version) == ({"n": 1}, 1)


SET = [change("set", "/n", 2)]


@pytest.mark.parametrize(
    ("tool", "arguments", "error", "words"),
    [
        ("read_state", {"agent": "nobody"}, "AGENT_NOT_FOUND", "list_agents"),
        ("read_state", {"agent": "é" * 9000}, "INVALID_NAME", "200 letters"),
        ("read_state", {"agent": "\x01" * 9000}, "INVALID_NAME", "200 letters"),
        ("read_state", {"branch": "no"}, "BRANCH_NOT_FOUND", "list_branches"),
        ("read_state", {"checkpoint": "no"}, "CHECKPOINT_NOT_FOUND", "list_checkpoints"),
        ("read_state", {"path": "/no"}, "PATH_NOT_FOUND", "shorter path"),
        ("read_state", {"path": "n"}, "INVALID_REQUEST", "JSON Pointer"),
        ("read_state", {"seq": 2**70}, "INVALID_REQUEST", "seq"),
        ("read_state", {"seq": 1, "checkpoint": "c"}, "INVALID_REQUEST", "only one"),
        ("read_state", {"offset": 1}, "INVALID_REQUEST", "only 1"),
        ("read_mutation", {"seq": 2}, "SEQ_NOT_FOUND", "read_state"),
        ("diff_states", {}, "INVALID_REQUEST", "from_seq"),
        ("append", {"operations": SET, "expectedSeq": 0}, "INVALID_REQUEST", "expectedSeq"),
        ("append", {"operations": SET, "expected_seq": True}, "INVALID_REQUEST", "expected_seq"),
        ("append", {"operations": []}, "INVALID_REQUEST", "operations"),
        ("append", {"operations": [change("set", "/n")]}, "INVALID_REQUEST", "needs a value"),
        ("append", {"operations": [change("delete", "/n", 0)]}, "INVALID_REQUEST", "no value"),
        ("append", {"operations": [change("replace", "/n", 2)]}, "INVALID_REQUEST", "use set"),
        ("append", {"operations": [*SET, change("delete", "/no")]}, "INVALID_OPERATION", "/no"),
        ("append", {"operations": [change("set", "/n", 2**70)]}, "INVALID_JSON", "64"),
        ("append", {"operations": [change("set", "/n", "x" * 3_000_000)]}, "TOO_LARGE", "less"),
        ("append", {"operations": SET, "agent": "tallystick.questions/x/y"}, "INVALID_REQUEST", "reserved"),
        ("fork", {"new_branch": "b", "seq": 1, "checkpoint": "c"}, "INVALID_REQUEST", "only one"),
        ("undo", {}, "INVALID_REQUEST", "expected_seq"),
    ],
)
def test_errors_say_what_to_do_and_change_nothing(host, client, name, tool, arguments, error, words):
    client.agent(name).append(ops.set("/n", 1))
    record = host.error(tool, **{"agent": name} | arguments)
    assert record["error"] == error and words in str(record), record
    assert client.agent(name).read().seq == 1
