"""A large request that the nodes would refuse is refused before it is parsed, and no other one is."""

import threading

import pytest

from tallystick.http import limits
from tallystick.workflows.store import WorkflowStore
from tallystick_node.core import limits as node_limits
from tests.support.http_api import refusal

JSON = {"Content-Type": "application/json"}
MANY = "[" + "[]," * 400_000 + '{"twice": 1, "twice": 2}]'  # Parsing it would end in `INVALID_JSON`.
LARGE, NAME = (413, "TOO_LARGE"), (400, "INVALID_NAME")


@pytest.mark.parametrize(
    ("path", "members", "expected"),
    [
        ("a/messages", '"message"', LARGE),
        ("a/log", '"kind": "k", "payload"', LARGE),
        ("a/questions/q/answer", '"value"', LARGE),
        ("a/runs", '"workflow": "w", "id": "\\u0000", "args"', NAME),
        ("a/runs", f'"workflow": "{"w" * 201}", "args"', LARGE),
        ("-a/runs", '"workflow": "w", "args"', NAME),
    ],
    ids=["message", "append", "answer", "id", "workflow", "agent"],
)
async def test_sizes_and_names_are_checked_first(http, path, members, expected):
    assert refusal(await http.post(f"agents/{path}", content=f"{{{members}: {MANY}}}", headers=JSON)) == expected


async def test_large_arguments_are_not_converted_on_the_event_loop(http, monkeypatch):
    def noting(*arguments, convert=WorkflowStore.texts_of):
        threads.append(threading.current_thread())
        return convert(*arguments)

    threads, args = [], [list(range(20_000))]
    monkeypatch.setattr(WorkflowStore, "texts_of", noting)
    await http.post("agents/a/runs", json={"workflow": "w", "id": "1", "args": args})
    assert (await http.get("agents/a/runs/1")).json()["arguments"]["args"] == args
    assert threads and threading.current_thread() not in threads


async def test_what_the_nodes_accept_still_passes(http):
    assert (limits.MUTATION_BYTES, limits.LABEL_BYTES) == (node_limits.MUTATION_BYTES, node_limits.RUN_LABEL_BYTES)
    text = "," * (limits.MESSAGE_BYTES - 2)
    padded = f'{{"message": "{text}"}}'.ljust(limits.BODY_BYTES)
    assert (await http.post("agents/a/messages", content=padded, headers=JSON)).status_code == 204
    assert (await http.post("agents/a/runs", json={"workflow": "w", "id": None, "args": [text] * 3})).status_code == 202
