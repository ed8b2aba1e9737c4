"""Values that programs pickled with version 0.1.0, one of each public class."""

from __future__ import annotations

import importlib
import pickle
import sys

import pytest

from tallystick import Mutation


def test_moved_modules_have_the_same_classes() -> None:
    old = importlib.import_module("tallystick._values")
    assert old.Mutation is Mutation
    with pytest.raises(AttributeError):
        _ = old.Missing


@pytest.mark.parametrize(
    ("module", "name", "public"),
    [
        ("steps.values", "Step", "steps"),
        ("steps.steps", "BegunStep", "steps"),
        ("runs.question", "Question", ""),
        ("outbox.entries", "Settled", "outbox"),
        ("schemas.known_schemas", "Known", "schemas"),
        ("schemas.migration_results", "Brought", "schemas"),
        ("secrets.subject_folder", "FolderKeys", "secrets"),
        ("history.beginning", "beginning", "history"),
    ],
)
def test_pickles_of_version_0_2_find_what_they_name(module: str, name: str, public: str) -> None:
    found = pickle.loads(f"ctallystick.{module}\n{name}\n.".encode())  # noqa: S301
    assert found is getattr(importlib.import_module(f"tallystick.{public}".rstrip(".")), name)


def test_a_search_of_all_modules_survives_a_missing_framework(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "tallystick.integrations.google_adk._sessions", None)
    assert getattr(sys.modules["tallystick.integrations.google_adk._layout"], "anything", None) is None
