"""The extras, the errors of integrations and their tests name the same versions of each framework."""

from __future__ import annotations

import importlib
import importlib.metadata
import tomllib

import pytest

from tests.integrations.__main__ import NAMES, ROOT, settings

EXTRAS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]


def test_each_integration_has_tests():
    modules = {path.stem for path in (ROOT / "client/tallystick/integrations").glob("[a-z]*")}
    assert modules == set(NAMES)


@pytest.mark.parametrize("name", NAMES)
def test_the_extra_allows_the_oldest_tested_version(name):
    tested = settings(name)
    assert EXTRAS[tested["extra"]] == [f"{package}>={version}" for package, version in tested["oldest"].items()]


@pytest.mark.parametrize("name", NAMES)
def test_the_import_names_the_tested_versions_and_the_extra(name, monkeypatch):
    monkeypatch.setattr(importlib.metadata, "version", lambda _: "0.0.1")
    tested = settings(name)
    with pytest.raises(ImportError) as error:
        importlib.import_module(f"tallystick.integrations.{name}")
    assert f"'.[{tested['extra']}]'" in str(error.value)
    for package, oldest in tested["oldest"].items():
        assert f"{package} {oldest} to {tested['newest'][package]}" in str(error.value)
