"""Tokens and the command line for tests on an `AccessCluster` with `token_ports=True`."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from pathlib import Path

from tallystick_node.access.tokens import NewToken, make_token


def new_token(name: str, lasts_s: float | None = None) -> NewToken:
    return make_token(name, None if lasts_s is None else int((time.time() + lasts_s) * 1000))


def entries(*tokens: NewToken) -> dict:
    """The member `tokens` of an access document."""
    return {
        token.token_id: {"name": token.stored.name, "sha256": token.stored.sha256}
        | ({"expires_unix_ms": token.stored.expires_unix_ms} if token.stored.expires_unix_ms else {})
        for token in tokens
    }


def replace_file(path: Path, text: str) -> None:
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").replace(path)


async def command(*arguments: object, **variables: object) -> tuple[int, str, str]:
    """Runs `tallystick`; returns the exit code, the output and the errors."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tallystick_node.cli", *map(str, arguments)),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env={**os.environ, **{f"TALLYSTICK_{name}": str(value) for name, value in variables.items()}},
    )
    out, err = await process.communicate()
    return process.returncode, out.decode(), err.decode()
