"""Which workflows `tallystick work` finds, and what it says about modules that it can't use."""

from __future__ import annotations

import sys

import pytest
from click.testing import CliRunner

from tallystick_node.cli import main
from tallystick_node.cli.errors import ExitCode
from tallystick_node.cli.python_objects import load_workflows


def flows(*names):
    return "import tallystick\n" + "".join(f"@tallystick.workflow\nasync def {name}(agent): ...\n" for name in names)


FILES = {
    "wk_flows.py": flows("one", "two"),
    "wk_some.py": "from wk_flows import one\n" + flows("own"),
    "wk_whole.py": "import wk_app.jobs",
    "wk_app/__init__.py": "",
    "wk_app/base.py": flows("base"),
    "wk_app/jobs.py": "from .base import base\n" + flows("job"),
    "elsewhere/wk-script.py": flows("script"),
    "wk_twin.py": flows("one"),
    "wk_empty.py": "import os, tallystick",
    "wk_raises.py": "settings = {}\nsettings['API_KEY']",
    "wk_exits.py": "raise SystemExit(0)",
    "wk_lacks.py": "import wk_not_installed",
    "wk_syntax.py": "def (",
}


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    for name in [name for name in sys.modules if name.startswith(("wk_", "wk-"))]:
        del sys.modules[name]


@pytest.mark.parametrize(
    ("modules", "names"),
    [
        ("wk_flows", "one two"),
        ("wk_flows:two", "two"),
        ("wk_some", "one own"),
        ("wk_some.py wk_flows.py", "one own two"),
        ("wk_whole", "base job"),
        ("wk_app/jobs.py wk_app.base", "base job"),
        ("elsewhere/wk-script.py", "script"),
    ],
)
def test_workflows_are_found_once(modules, names):
    assert sorted(each.name for each in load_workflows(modules.split())) == names.split()


@pytest.mark.parametrize(
    ("modules", "said"),
    [
        ("wk_flows wk_empty", ["wk_empty has no workflow", "@tallystick.workflow"]),
        ("wk_flows:three", ["wk_flows has no three"]),
        ("wk_flows wk_twin", ["two workflows have the name 'one', one in wk_flows and one in wk_twin"]),
        ("wk_missing", ["No module named 'wk_missing'"]),
        ("wk_missing.py", ["there is no file wk_missing.py"]),
        ("wk_raises.py", ['wk_raises.py", line 2', "KeyError: 'API_KEY'"]),
        ("wk_exits", ["SystemExit"]),
        ("wk_lacks", ['wk_lacks.py", line 1', "No module named 'wk_not_installed'"]),
        ("wk_syntax", ["wk_syntax.py, line 1"]),
    ],
)
def test_a_module_that_cannot_be_used_ends_it_before_it_connects(tmp_path, modules, said):
    result = CliRunner().invoke(main, ["work", *modules.split(), "-e", "./agents"])
    assert result.exit_code == ExitCode.USAGE
    assert all(each in result.stderr for each in said), result.stderr
    assert not (tmp_path / "agents").exists()
