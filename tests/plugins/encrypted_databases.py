"""`TEST_DATABASES=encrypted` runs tests of the storage on encrypted databases:

    TEST_DATABASES=encrypted pytest tests/unit/storage/{state,test_vacuum.py} tests/unit/contexts/documents

The tests' own process then encrypts each database below pytest's temporary folder, and `sqlite3.connect` opens it too.

On Python 3.15, for which sqlcipher3 has no wheel, a test that needs that library is skipped.
"""

from __future__ import annotations

import importlib.util
import os
import sqlite3
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tallystick._common.encryption import sqlcipher
from tallystick_node.storage.encryption.data_keys import DataKey, DataKeys, WrappedKey
from tallystick_node.storage.encryption.database_keys import encrypted_databases, key_for_salt, keys_for, raw_key

IS_ON = os.environ.get("TEST_DATABASES") == "encrypted"
KEYS = DataKeys((DataKey(bytes(range(32)), WrappedKey(b"test key", datetime(2026, 1, 1, tzinfo=UTC), b"", {})),))
"""The same in each process."""

plain_only = pytest.mark.skipif(IS_ON, reason="it depends on the bytes of a plain database")


@pytest.fixture(scope="session", autouse=sys.version_info >= (3, 15) and not importlib.util.find_spec("sqlcipher3"))
def skip_without_sqlcipher() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sqlcipher, "library", lambda: pytest.skip("it needs sqlcipher3"))
        yield


@pytest.fixture(scope="session", autouse=IS_ON)
def encrypted_test_databases(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    plain_connect = sqlite3.connect

    def connect(database, **options):
        path = Path(database)
        if options.get("uri") or (keys := keys_for(path)) is None:
            return plain_connect(database, **options)
        return sqlcipher.connect(path, raw_key(key_for_salt(sqlcipher.read_salt(path), keys, path)), **options)

    with encrypted_databases(tmp_path_factory.getbasetemp(), KEYS), pytest.MonkeyPatch.context() as patch:
        patch.setattr(sqlite3, "connect", connect)
        patch.setattr(sqlite3, "ProgrammingError", sqlcipher.library().ProgrammingError)
        yield
