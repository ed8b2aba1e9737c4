"""Settings for tokens that do not fit together."""

import pytest

from tallystick_node.config import loading
from tallystick_node.config.values import ConfigError

JWT = {"jwt_issuer": "https://issuer.test", "jwt_audience": "tallystick", "jwt_keys": "keys.json"}


@pytest.fixture
def load(tmp_path):
    (tmp_path / "pem").write_text("")
    files = dict.fromkeys(("tls_ca", "tls_cert", "tls_key"), str(tmp_path / "pem"))
    node = {"node_id": "a", "data_folder": str(tmp_path)}
    return lambda tls=True, **flags: loading.load({**node, **(files if tls else {}), **flags}, {})


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ({"token_address": "127.0.0.1:7425", "tls": False, "insecure": True}, "token_address: needs TLS"),
        ({"token_address": "127.0.0.1:7420"}, "port of client_address"),
        ({"token_address": "0.0.0.0:7421"}, "port of peer_address"),
        ({**JWT, "jwt_audience": None}, "jwt_audience: is missing"),
        ({"jwt_keys": "keys.json"}, "jwt_issuer: is missing"),
        ({**JWT, "tls": False}, "needs TLS"),
        ({**JWT, "jwt_keys": "http://issuer.test/keys"}, "https"),
    ],
)
def test_a_mistake_names_its_setting(load, flags, error):
    with pytest.raises(ConfigError, match=error):
        load(**flags)


def test_jwts_need_their_extra(load, monkeypatch):
    assert load(token_address="127.0.0.1:7425", **JWT).jwt_keys == "keys.json"
    monkeypatch.setattr(loading, "find_spec", lambda _: None)
    with pytest.raises(ConfigError, match=r"\[jwt\]"):
        load(**JWT)
