from __future__ import annotations

import os
from datetime import UTC, datetime

import pytest

from tallystick_node.storage.encryption.keyring import Keyring
from tallystick_node.storage.encryption.master_keys import LocalKey
from tallystick_node.storage.encryption.recovery_key import new_recovery_key


@pytest.fixture
def master():
    return LocalKey(os.urandom(32))


@pytest.fixture
def data_keys(master):
    return Keyring.new([master], datetime.now(UTC)).data_keys


@pytest.fixture(scope="session")
def recovery_files(tmp_path_factory):
    """The private and the public half."""
    folder = tmp_path_factory.mktemp("recovery")
    paths = folder / "recovery.key", folder / "recovery.pub"
    for path, pem in zip(paths, new_recovery_key(), strict=True):
        path.write_bytes(pem)
    return paths
