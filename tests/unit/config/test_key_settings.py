"""The settings for encryption: their checks, and that no message repeats a key."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from tallystick._common.encryption.keys import new_key_text
from tallystick_node.cli import main
from tallystick_node.config.loading import load
from tallystick_node.config.values import ConfigError

KEY = new_key_text()
MEMBERS = ("a=127.0.0.1:1,127.0.0.1:2", "b=127.0.0.1:3,127.0.0.1:4")


@pytest.fixture
def settings(tmp_path):
    (tmp_path / "recovery.pub").touch()
    return {
        "node_id": "a",
        "data_folder": tmp_path / "data",
        "encryption_key": f"file:{tmp_path / 'master.key'}",
        "recovery_key": tmp_path / "recovery.pub",
    }


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"recovery_key": None}, "recovery_key: is missing"),
        ({"encryption_key": None}, "encryption_key: is missing, but recovery_key"),
        ({"encryption_key": None, "recovery_key": None, "encryption_old_key": "env:K"}, "but encryption_old_key"),
        ({"members": MEMBERS}, "encryption_key: needs TLS"),
        ({"members": MEMBERS, "insecure": True}, "encryption_key: needs TLS"),
        ({"encryption_key": KEY}, "encryption_key: must say where"),
        ({"encryption_key": f"file:{KEY}"}, "encryption_key: must say where"),
        ({"encryption_key": [KEY]}, "encryption_key: must say where"),
        ({"encryption_old_key": KEY}, "encryption_old_key: must say where"),
        ({"recovery_key": f"-----BEGIN PRIVATE KEY-----\n{KEY * 200}"}, "recovery_key: must be the path"),
    ],
)
def test_a_mistake_is_refused_without_repeating_the_value(settings, changes, message):
    with pytest.raises(ConfigError, match=message) as refused:
        load(settings | changes, {})
    assert KEY[:20] not in str(refused.value)


def test_a_master_key_in_the_data_folder_is_refused(settings):
    with pytest.raises(ConfigError, match="is in the data folder"):
        load(settings | {"encryption_key": f"file:{settings['data_folder']}/x/../master.key"}, {})


def test_a_node_without_peers_needs_no_tls_and_its_key_may_be_in_any_variable(settings):
    environment = {"TALLYSTICK_ENCRYPTION_KEYS": KEY}
    config = load(settings | {"encryption_key": "env:TALLYSTICK_ENCRYPTION_KEYS"}, environment)
    assert config.encryption_key == "env:TALLYSTICK_ENCRYPTION_KEYS"
    assert "env:" not in repr(config)


@pytest.mark.slow
def test_new_keys_are_private_are_the_settings_that_are_printed_and_are_never_overwritten(tmp_path):
    folder = tmp_path / 'my "keys"'
    made = CliRunner().invoke(main, ["keys", "new", str(folder)])
    files = {path.name: path.read_text() for path in folder.iterdir()}
    assert sorted(files) == [".gitignore", "master.key", "recovery.key", "recovery.pub"]
    assert {path.stat().st_mode & 0o777 for path in folder.iterdir()} == {0o600}
    assert files["master.key"].strip() not in made.output
    (tmp_path / "node.toml").write_text("\n".join(line for line in made.output.splitlines() if " = " in line))
    config = load({"node_id": "a", "data_folder": "data"}, {}, tmp_path / "node.toml")
    assert (config.encryption_key, config.recovery_key) == (f"file:{folder}/master.key", folder / "recovery.pub")

    (folder / "master.key").unlink()
    again = CliRunner().invoke(main, ["keys", "new", str(folder)])
    assert again.exit_code == 1
    assert {path.name: path.read_text() for path in folder.iterdir()} | {"master.key": files["master.key"]} == files
    assert not (folder / "master.key").exists()


def test_a_node_that_requires_encryption_needs_a_key_itself():
    with pytest.raises(ConfigError, match="encryption_key: is missing, but require_encryption is set"):
        load({"node_id": "a", "data_folder": "data", "require_encryption": True}, {})
