"""The tools for shared contexts and for questions."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest


def edit(op, root, **arguments):
    return {"op": op, "root": root, **arguments}


def test_every_kind_of_root_can_be_edited(host, client, name):
    edits = [
        *(edit("map_set", "map", key=key, value=None) for key in "ab"),
        edit("map_delete", "map", key="a"),
        *(edit("list_append", "list", value=n) for n in (1, 2)),
        edit("list_insert", "list", index=0, value=0),
        edit("list_delete", "list", index=1),
        edit("text_append", "text", value="😀 one two"),
        edit("text_replace", "text", old="one", value="é"),
        edit("counter_add", "counter", value=3),
        *(edit("set_add", "set", value=each) for each in "xy"),
        edit("set_remove", "set", value="x"),
        edit("register_set", "register", value={"k": 1}),
        *(edit("board_set", "board", key=task, value={"title": "t"}) for task in ("t1", "t2", "t3")),
        edit("board_set", "board", key="t1", value={"status": "done"}),
        edit("board_set", "board", key="t1", value={"title": "u"}),
        edit("board_remove", "board", key="t2"),
    ]
    assert host.error("edit_context", context=name, edits=edits)["error"] == "CONTEXT_NOT_FOUND"
    host.call("edit_context", context=name, edits=edits, create=True, cause="why")
    board = {"t1": {"status": "done", "title": "u"}, "t3": {"status": "open", "title": "t"}}
    content = {"map": {"b": None}, "list": [0, 2], "text": "😀 é two", "counter": 3, "set": ["y"], "register": {"k": 1}}
    assert host.call("read_context", context=name)["value"] == content | {"board": board}
    assert host.call("read_context", context=name, path="/list/1") == {"value": 2}
    with client.context(name) as context:
        assert {(each.actor, each.cause) for each in context.history()} <= {("mcp", "why")}


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        (edit("text_replace", "text", old="no", value=""), "does not contain"),
        (edit("text_replace", "text", old="aa", value=""), "more than once"),
        (edit("text_append", "text", value=1), "INVALID_VALUE"),
        (edit("list_delete", "list", index=1), "has 1 items"),
        (edit("list_insert", "list", index=2, value=1), "has 1 items"),
        (edit("list_append", "text", value=1), "is a text"),
        (edit("map_set", "map", value=1), "key and value"),
        (edit("list_append", "list", index=0, value=1), "takes root"),
        (edit("counter_add", "counter", value="1"), "number"),
        (edit("board_set", "board", key="t", value=1), "object of fields"),
        (edit("board_set", "board", key="t", value={"task": 1}), "'task'"),
    ],
)
def test_one_wrong_edit_leaves_the_context_as_it_was(host, client, name, wrong, words):
    seed = {"text": "aaa", "list": [1]}
    with client.context(name, seed=seed):
        pass
    first = edit("text_append", "text", value="!")
    assert words in str(host.error("edit_context", context=name, edits=[first, wrong]))
    with client.context(name) as context:
        assert context.to_json() == seed


def test_edits_at_once_are_all_kept(host, name):
    def add(_):
        host.call("edit_context", context=name, create=True, edits=[edit("counter_add", "n", value=1)])

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, range(8)))
    assert host.call("read_context", context=name)["value"] == {"n": 8}


def test_a_context_is_usable_after_it_was_replaced(host, client, name):
    for value in ("old", "new"):
        host.call("edit_context", context=name, create=True, edits=[edit("list_append", "l", value=value)])
        assert host.call("read_context", context=name)["value"] == {"l": [value]}
        client.delete_context(name)
        assert host.error("read_context", context=name)["error"] == "CONTEXT_NOT_FOUND"


def test_contexts_are_listed_and_read_in_pages(host, name):
    text = "line\n" * 3000
    for each in "abc":
        host.call("edit_context", context=name + each, create=True, edits=[edit("text_append", "t", value=text)])
    listed = host.items("list_contexts", "contexts", prefix=name, limit=2)
    assert [each["context"] for each in listed] == [name + each for each in "abc"]
    assert "".join(host.items("read_context", "value", context=name + "a", path="/t")) == text
    assert host.error("read_context", context=name + "a", path="/t/0")["error"] == "PATH_NOT_FOUND"


def ask(agent, question, question_id, **options):
    with pytest.raises(TimeoutError):
        agent.ask(question, id=question_id, timeout_s=0, **options)


def test_a_question_is_answered_once_and_as_its_schema_says(host, client, name):
    agent, schema = client.agent(name), {"type": "string"}
    ask(agent, "Which text?", name, response_schema=schema)
    [listed] = host.call("list_questions", agent=name)["questions"]
    assert (listed["id"], listed["question"], listed["response_schema"]) == (name, "Which text?", schema)
    assert host.error("answer_question", id=name, answer=[1])["error"] == "SCHEMA_VIOLATION"
    assert host.error("answer_question", id=name, tag="earlier", answer="late")["error"] == "QUESTION_NOT_FOUND"
    host.call("answer_question", id=name, tag=listed["tag"], answer="[1]")
    assert host.error("answer_question", id=name, answer="other")["error"] == "QUESTION_ANSWERED"
    assert agent.ask("Which text?", id=name, response_schema=schema, timeout_s=0) == "[1]"
    assert host.call("list_questions", agent=name) == {"questions": []}


def test_paging_skips_no_question_while_they_are_answered(host, client, name):
    for n in range(5):
        ask(client.agent(name), "Continue?", f"{name}-{n}")
    answered = []
    for page in host.pages("list_questions", agent=name, limit=2):
        answered += [host.call("answer_question", id=each["id"], answer=True)["answered"] for each in page["questions"]]
    assert answered == [f"{name}-{n}" for n in range(5)]


def test_a_long_question_is_read_by_id_and_agent(host, client, name):
    text = "Send this? " * 1000
    ask(client.agent(name), text, name)
    ask(client.agent(name + "2"), "Other?", name)
    assert host.call("list_questions", agent=name)["questions"][0]["omitted"] == ["question"]
    assert "name the agent" in host.error("read_question", id=name)["message"]
    assert "".join(host.items("read_question", "value", id=name, agent=name, path="/question")) == text
    assert host.error("read_question", id="none")["error"] == "QUESTION_NOT_FOUND"
    host.call("answer_question", id=name, agent=name + "2", answer=False)
    assert client.agent(name + "2").ask("Other?", id=name, timeout_s=0) is False
