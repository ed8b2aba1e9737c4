"""Values that programs pickled with version 0.1.0, one of each public class."""

from __future__ import annotations

import importlib
import pickle
import sys
import zlib
from pathlib import Path

import pytest

from tallystick import Mutation

VALUES = pickle.loads(zlib.decompress(Path(__file__).with_name("values_of_0_1_0.pickle.z").read_bytes()))  # noqa: S301


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(VALUES))
def test_values_of_the_released_version_are_read(name: str) -> None:
    value = pickle.loads(VALUES[name])  # noqa: S301
    assert getattr(sys.modules[type(value).__module__], name.rpartition(".")[2]) is type(value)  # It may be an alias.
    assert repr(pickle.loads(pickle.dumps(value))) == repr(value)  # noqa: S301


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
