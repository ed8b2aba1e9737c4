"""The store behind the SDK's own functions. Claude Code is never started."""

from __future__ import annotations

import json
import uuid

import claude_agent_sdk as sdk
import pytest
from claude_agent_sdk._internal.session_resume import materialize_resume_session

pytestmark = pytest.mark.long


def conversation(session_id, turns):
    entries, parent = [], None
    for n in range(2 * turns):
        role = ("user", "assistant")[n % 2]
        message = {"role": role, "content": f"message {n}"}
        entries.append(
            {"type": role, "uuid": str(uuid.uuid4()), "parentUuid": parent, "sessionId": session_id, "message": message}
            | {"timestamp": "2026-01-01T00:00:00.000Z"}
        )
        parent = entries[-1]["uuid"]
    return entries


def write_lines(file, entries):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("".join(json.dumps(each) + "\n" for each in entries))


def read_lines(file):
    return [json.loads(line) for line in file.read_text().splitlines()]


async def test_import_twice_then_resume_elsewhere(store, other, config_folder, tmp_path):
    session_id, project = str(uuid.uuid4()), sdk.project_key_for_directory(tmp_path)
    main, subagent = conversation(session_id, 600), conversation(session_id, 2)
    files = {f"{session_id}.jsonl": main, f"{session_id}/subagents/agent-a1.jsonl": subagent}
    for end in (700, None):  # the second import fills the gap that a failed copy left
        for name, entries in files.items():
            write_lines(config_folder / "projects" / project / name, entries[:end])
        await sdk.import_session_to_store(session_id, store, directory=str(tmp_path))
    assert await sdk.list_subagents_from_store(other, session_id, str(tmp_path)) == ["a1"]
    assert len(await sdk.get_subagent_messages_from_store(other, session_id, "a1", str(tmp_path))) == 4
    options = sdk.ClaudeAgentOptions(session_store=other, continue_conversation=True, cwd=tmp_path)
    resumed = await materialize_resume_session(options)  # the part of `query` before it starts Claude Code
    try:
        assert {name: read_lines(resumed.config_dir / "projects" / project / name) for name in files} == files
    finally:
        await resumed.cleanup()


async def test_rename_tag_fork_list_and_delete(store, calls, tmp_path):
    session_id, folder = str(uuid.uuid4()), str(tmp_path)
    entries = conversation(session_id, 3)
    await store.append({"project_key": sdk.project_key_for_directory(folder), "session_id": session_id}, entries)
    fork = await sdk.fork_session_via_store(
        store, session_id, folder, up_to_message_id=entries[3]["uuid"], title="fork"
    )
    await sdk.tag_session_via_store(store, fork.session_id, "removed", folder)
    await sdk.tag_session_via_store(store, fork.session_id, None, folder)
    await sdk.rename_session_via_store(store, session_id, "renamed", folder)
    await sdk.tag_session_via_store(store, session_id, "kept", folder)
    calls.clear()
    listed = await sdk.list_sessions_from_store(store, folder)
    assert len(calls) == 2  # no summary looked outdated, which makes the SDK load its transcript
    assert [(each.summary, each.tag, each.first_prompt) for each in listed] == [
        ("renamed", "kept", "message 0"),
        ("fork", None, "message 0"),
    ]
    await sdk.delete_session_via_store(store, session_id, folder)
    assert await sdk.get_session_info_from_store(store, session_id, folder) is None
    messages = await sdk.get_session_messages_from_store(store, fork.session_id, folder)
    assert [each.message for each in messages] == [each["message"] for each in entries[:4]]


def test_the_page(run_page):
    run_page("docs/integrations/claude-agent-sdk.md")


def test_the_example_stores_a_query(run_example):
    output = run_example("integrations/claude_sessions.py")
    assert "session: Plan the release" in output and "session: Another plan" in output
    assert output.count("Freeze on Monday") == 2
