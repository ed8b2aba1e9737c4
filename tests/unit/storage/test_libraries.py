"""A node doesn't start with libraries that would store or compare data in another way."""

from __future__ import annotations

import sqlite3

import orjson
import pytest

from tallystick_node.runtime.data_folder import check_libraries
from tallystick_node.storage.errors import UnsuitableLibraryError


def test_the_installed_versions_are_suitable() -> None:
    check_libraries()


def test_an_old_sqlite_and_another_format_of_numbers_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
        with pytest.raises(UnsuitableLibraryError, match=r"3\.37 or newer"):
            check_libraries()
    with monkeypatch.context() as patch:
        patch.setattr(orjson, "dumps", lambda _: b"[1e16,1e-05,1e-07,0.1,5e-324]")
        with pytest.raises(UnsuitableLibraryError, match="writes numbers in another way"):
            check_libraries()
