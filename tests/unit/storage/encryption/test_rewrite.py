"""A state that is rewritten while entries are applied."""

from __future__ import annotations

from contextlib import closing

import pytest

from tallystick_node.storage import sqlite
from tallystick_node.storage.encryption.databases import encrypted_databases
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.export import rewrite
from tallystick_node.storage.state.sql_schema import open_sql
from tests.unit.storage.state.helpers import append, apply_each, set_op


@pytest.mark.slow
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_the_copy_has_all_tables_as_of_one_moment(tmp_path, data_keys, monkeypatch, is_encrypted):
    monkeypatch.setattr(sqlite, "_STEPS_PER_CHECK", 50)
    path, target = tmp_path / "state.db", tmp_path / "copy"
    with encrypted_databases(tmp_path, data_keys if is_encrypted else None), closing(Database.open(path)) as database:

        def write():
            apply_each(database, append([set_op("/n", "1")]))
            return False

        write()
        with closing(open_sql(path, busy_timeout_s=1)) as sql:
            rewrite(sql, target, write)
        with closing(Database.open(target)) as copy:  # verifies all of it
            assert copy.applied_index < database.applied_index
            assert copy.digest == database.digest_at(copy.applied_index)
