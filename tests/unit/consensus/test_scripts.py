"""Golden scripts of consensus: `tests/recorded/consensus/*.txt`.

A block has comments and commands, `---`, and the expected output. Empty lines separate blocks, and each continues from
the previous one's state. The commands are in script_commands.py. Regenerate with
`TALLYSTICK_GOLDEN=write pytest tests/unit/consensus/test_scripts.py`, and commit only a difference that you understand.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.unit.consensus.script_commands import Stage

SCRIPTS = sorted((Path(__file__).parents[2] / "recorded" / "consensus").glob("*.txt"))


@pytest.mark.slow
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.stem)
def test_script(script: Path) -> None:
    wanted = script.read_text()
    found = _run(wanted)
    if os.environ.get("TALLYSTICK_GOLDEN") == "write":
        script.write_text(found)
        wanted = found
    assert found == wanted


def test_there_are_scripts() -> None:
    assert len(SCRIPTS) >= 7


def _run(text: str) -> str:
    stage = Stage()
    blocks = [block for block in text.strip().split("\n\n") if block.strip()]
    return "\n\n".join(_run_block(stage, block.split("\n---")[0]) for block in blocks) + "\n"


def _run_block(stage: Stage, commands: str) -> str:
    stage.lines.clear()
    for line in commands.splitlines():
        if not line.startswith("#"):
            stage.run(line)
    return "\n".join([commands, "---", *stage.lines])
