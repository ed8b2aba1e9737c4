"""Large data comes in pages. `Host` checks the size of every result."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from tallystick import Mutation, ops, pointer
from tallystick.integrations.mcp._pages import part_at, text_of, value_page
from tests.integrations.mcp.host import MAX_CHARS


def whole(pages_at, path=""):
    """Puts a value together from its pages, and from those of its omitted members."""
    value = None
    for page in pages_at(path):
        part = page["value"]
        value = part if value is None else value | part if isinstance(part, dict) else value + part
        for key in page.get("omitted", ()):
            value[key] = whole(pages_at, path + pointer(key))
    return value


def test_a_large_state_can_be_read_completely(host, client, name):
    state = {
        "messages": [{"n": n, "text": "x" * (3000 if n % 97 == 5 else 30)} for n in range(300)],
        "a/b": {f"key {n}": n for n in range(900)},
        "text": '\x01"é😀' * 3000,
        "small": 1,
    }
    client.agent(name).append(ops.replace(state))
    first = host.call("read_state", agent=name)
    assert (first["value"]["small"], first["omitted"]) == (1, ["a/b", "messages", "text"])
    assert first["value"]["messages"].startswith("<omitted: list of 300 items")
    assert whole(lambda path: host.pages("read_state", agent=name, path=path)) == state
    assert host.call("read_state", agent=name, path="/messages", offset=298)["value"] == state["messages"][298:]


def test_pages_stay_with_one_state_while_the_agent_writes(host, client, name):
    agent, items = client.agent(name), list(range(3000))
    agent.append(ops.set("/items", []))
    agent.append(ops.set("/items", items[:300]))
    agent.append(ops.set("/items", items))
    changes, read = [], []
    for page in host.pages("read_state", agent=name, path="/items"):
        read += page["value"]
        agent.append(ops.insert("/items/0", "new"))
    agent.append(ops.set("/items", items[:300]))
    for page in host.pages("diff_states", agent=name, from_seq=1):
        changes += page["changes"]
        agent.append(ops.insert("/items/0", "new"))
    assert read == items
    assert [each["value"] for each in changes] == items[:300]


def test_a_log_is_paged_and_its_large_mutations_can_be_read(host, client, name):
    large = {"text": "long " * 4000}
    client.agent(name).append_many([Mutation.event("e", large if n == 7 else "x" * 200) for n in range(1, 61)])
    mutations = host.items("read_log", "mutations", agent=name)
    assert [each["seq"] for each in mutations] == list(range(1, 61))
    assert [(each["seq"], each["omitted"]) for each in mutations if "omitted" in each] == [(7, ["payload"])]
    assert whole(lambda path: host.pages("read_mutation", agent=name, seq=7, path=path), "/payload") == large
    assert host.call("read_log", agent=name, after_seq=57, limit=2)["next"] == {"after_seq": 59}
    assert "next" not in host.call("read_log", agent=name, after_seq=58, limit=2)


def test_listings_have_each_item_once(host, client, name):
    names = [f"{name}/{n:02}" + "x" * 180 for n in range(40)]
    with client.transaction() as team:
        for each in names:
            team.agent(each).append(ops.set("/n", 1))
    assert [each["agent"] for each in host.items("list_agents", "agents", prefix=name)] == names
    for n in range(5):
        client.agent(names[0]).checkpoint(f"c{n}", metadata={"text": "x" * 2000 * n})
    found = host.items("list_checkpoints", "checkpoints", agent=names[0], limit=2)
    assert [each["checkpoint"] for each in found] == ["c4", "c3", "c2", "c1", "c0"]


def test_long_keys_and_paths_do_not_break_the_limit(host, client, name):
    client.agent(name).append(ops.set("/a", 1))
    client.agent(name).append(ops.replace({"\x01" * 9000 + str(n): "\x02" * 9000 for n in range(3)}))
    assert sum(len(page["value"]) for page in host.pages("read_state", agent=name)) == 3
    assert len(host.items("diff_states", "changes", agent=name, from_seq=1)) == 4
    client.agent(name).append(ops.set("/text", "x" * 9000))
    assert host.call("undo", agent=name, expected_seq=3)["omitted"] == ["changes"]


TEXTS = st.builds(lambda text, times: text * times, st.text(max_size=4), st.sampled_from([1, 40, 400, 2000]))
VALUES = st.recursive(
    st.booleans() | st.integers(-9, 9) | TEXTS,
    lambda inner: st.lists(inner, max_size=12) | st.dictionaries(st.text(max_size=5), inner, max_size=12),
    max_leaves=30,
)


@given(VALUES)
@settings(max_examples=100, deadline=None, database=None)
def test_the_pages_of_any_value_are_small_and_complete(value):
    def pages_at(path):
        page = {"next": {"offset": 0}}
        while "next" in page:
            page = value_page(part_at(value, path), page["next"]["offset"], MAX_CHARS - 600)
            assert len(text_of(page)) < MAX_CHARS
            assert page["value"] or "next" not in page
            yield page

    assert whole(pages_at) == value
