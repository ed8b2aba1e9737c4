"""The skill for coding assistants: its format, its code, and what it says about changes to open runs."""

import re
import sys
from contextlib import closing
from pathlib import Path

import pytest
import yaml

import tallystick
from tallystick import ops
from tests.cluster.harness.docs import ROOT, Reader, blocks
from tests.cluster.harness.folder import PROGRAM_S, Store
from tests.installed_wheel import SKILL, check_skill

TEXT = (ROOT / SKILL).read_text(encoding="utf-8")
FILES = {block.file: block.text for block in blocks(SKILL) if block.file}
APP = "import runpy; runpy.run_path('app.py', run_name='__main__')"
PRICE = "await find_price(order)"
CHANGES = {
    "prompt": [("how many euros", "what")],
    "renamed step": [("find_price", "look_up"), ("step(retry_on", 'step(name="refunds.find_price", retry_on')],
    "added call": [(PRICE, f'(await find_price("0") if await agent.patched("fraud-check") else 0) + {PRICE}')],
    "removed call": [(PRICE, f'{PRICE} if not await agent.patched("no-survey") else 80')],
    "question": [('f"Pay {', '"Pay?" if await agent.patched("v2") else f"Pay {')],
    "renamed workflow": [("workflow\nasync def refund", 'workflow(name="refund")\nasync def repay')],
    "body and options": [("return 80", "return 90"), ("timeout_s=120", "timeout_s=60")],
}
"""For each row of the table of changes, the replacements that make and declare such a change in the template."""


@pytest.fixture
def store(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    with closing(Store(tmp_path / "agents")) as store:
        yield store


def test_the_skill_has_the_usual_format_and_is_short():
    fields = yaml.safe_load(TEXT.split("---\n")[1])
    assert fields["name"] == Path(SKILL).parent.name
    assert 0 < len(fields["description"]) <= 1024
    assert len(TEXT.split()) <= 1500


def test_the_calls_that_the_skill_names_exist():
    owners = {"tallystick": tallystick, "client": tallystick.Client, "agent": tallystick.Agent, "ops": ops}
    named = set(re.findall(rf"\b({'|'.join(owners)})\.(?!integrations|testing)(\w+)", TEXT))
    assert [(owner, name) for owner, name in named if not hasattr(owners[owner], name)] == []
    adapters = re.findall(r"`(\w+)` from\s+`tallystick\.integrations\.(\w+)`", TEXT)
    assert len(adapters) == 3
    for name, package in adapters:  # The frameworks aren't installed here.
        assert f'"{name}"' in (ROOT / "client/tallystick/integrations" / package / "__init__.py").read_text()


def test_the_manual_copies_the_skill_into_a_project(tmp_path):
    check_skill(tmp_path, Path(sys.executable).parent)


@pytest.mark.parametrize(("reply", "lines"), [("yes", ["paying 40 EUR", "refunded"]), ("no", ["declined"])])
def test_the_template_pays_once_and_only_after_an_approval(store, tmp_path, reply, lines):
    out, errors = store.start(APP, cwd=tmp_path).communicate(f"{reply}\n", timeout=PROGRAM_S)
    assert out.partition("(yes/no) ")[2].splitlines() == lines, errors
    assert store.run(APP, cwd=tmp_path) == lines[-1]


async def test_the_examples_run_and_each_declared_change_lets_an_open_run_continue(store, tmp_path):
    reader = Reader("", tmp_path)

    async def check(name, replacements):
        text = FILES["refunds.py"]
        for old, new in replacements:
            assert old in text
            text = text.replace(old, new)
        (tmp_path / name).mkdir()
        (tmp_path / name / "refunds.py").write_text(text)
        words = ("run", "check", f"{name}/refunds.py", "-e", "./agents")
        await reader.command(sys.executable, "-m", "tallystick_node.cli", *words)

    async with tallystick.connect(store.folder) as client:
        app = store.start(APP, cwd=tmp_path)
        async for _ in client.questions(follow=True):
            break
        app.kill()
        await reader.run(SKILL)
        for name, replacements in CHANGES.items():
            await check(name, replacements)
        with pytest.raises(AssertionError, match=r"(?s)ended with 1.*held"):
            await check("undeclared", CHANGES["renamed step"][:1])
