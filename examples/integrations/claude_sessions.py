"""A session of the Claude Agent SDK is stored, and then listed, read and forked through another store object.

Run it with `python examples/integrations/claude_sessions.py`. It needs the extra `claude-agent-sdk`. A script takes the
place of Claude Code, so it needs no model or key: leave `transport` out for the real one.
"""

import asyncio
import json
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

import claude_agent_sdk as sdk

from tallystick.integrations.claude_agent_sdk import TallystickSessionStore

CONFIG = Path("claude-config").absolute()


class ScriptedClaude(sdk.Transport):
    """Answers one prompt, and reports the entries of its transcript as Claude Code does."""

    def __init__(self, answer: str) -> None:
        self.session_id = str(uuid.uuid4())
        self._answer = answer
        self._output: asyncio.Queue[dict | None] = asyncio.Queue()

    async def write(self, data: str) -> None:
        message = json.loads(data)
        if message["type"] == "control_request":
            response = {"subtype": "success", "request_id": message["request_id"], "response": {}}
            self._output.put_nowait({"type": "control_response", "response": response})
        elif message["type"] == "user":
            self._reply(message["message"])

    def _reply(self, prompt: dict) -> None:
        answer = {"role": "assistant", "content": [{"type": "text", "text": self._answer}]}
        asked = {"type": "user", "uuid": str(uuid.uuid4()), "message": prompt}
        answered = {"type": "assistant", "uuid": str(uuid.uuid4()), "parentUuid": asked["uuid"], "message": answer}
        file = CONFIG / "projects" / sdk.project_key_for_directory(".") / f"{self.session_id}.jsonl"
        result = {"subtype": "success", "is_error": False, "num_turns": 1, "duration_ms": 0, "duration_api_ms": 0}
        self._output.put_nowait({"type": "transcript_mirror", "filePath": str(file), "entries": [asked, answered]})
        self._output.put_nowait({"type": "result", "session_id": self.session_id, "result": self._answer, **result})
        self._output.put_nowait(None)

    async def read_messages(self) -> AsyncIterator[dict]:
        while (message := await self._output.get()) is not None:
            yield message

    def is_ready(self) -> bool:
        return True

    async def connect(self) -> None:
        """There is no process to start."""

    async def end_input(self) -> None:
        """The script ends after its answer."""

    async def close(self) -> None:
        """There is no process to end."""


async def main() -> None:
    claude = ScriptedClaude("Freeze on Monday, ship on Thursday.")
    async with TallystickSessionStore("./agents") as store:
        options = sdk.ClaudeAgentOptions(session_store=store, env={"CLAUDE_CONFIG_DIR": str(CONFIG)})
        async for message in sdk.query(prompt="Plan the release", options=options, transport=claude):
            if isinstance(message, sdk.ResultMessage):
                print("Claude:", message.result)

    async with TallystickSessionStore("./agents") as store:  # later, or in another process
        fork = await sdk.fork_session_via_store(store, claude.session_id, title="Another plan")
        for session in await sdk.list_sessions_from_store(store):
            print("session:", session.summary)
        for stored in await sdk.get_session_messages_from_store(store, fork.session_id):
            print("in the fork:", stored.message)


if __name__ == "__main__":
    asyncio.run(main())
