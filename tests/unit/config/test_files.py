"""Files as editors save them: settings in several encodings, and certificates that cannot be used."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from tallystick._common.text_files import decode_text
from tallystick_node.cli import main
from tallystick_node.config.tls_files import check_tls_files
from tallystick_node.config.values import ConfigError, TLSConfig

TEXT = '{"name": "Zoë"}\r\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_text_is_read_in_the_encodings_of_editors(encoding: str) -> None:
    assert decode_text(TEXT.encode(encoding)) == TEXT


def test_text_in_another_encoding_is_refused_with_its_cause() -> None:
    with pytest.raises(ValueError, match=r"not UTF-8 text \(byte 12\); save it as UTF-8"):
        decode_text(TEXT.encode("cp1252"))
    assert decode_text(b"") == ""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("certs")
    assert CliRunner().invoke(main, ["certs", str(made), "--node", "a", "--node", "b"]).exit_code == 0
    (made / "empty.pem").touch()
    (made / "marked.pem").write_bytes(b"\xef\xbb\xbf" + (made / "node-a.pem").read_bytes())
    (made / "utf16.pem").write_bytes((made / "node-a.pem").read_text().encode("utf-16"))
    (made / "crlf.pem").write_bytes((made / "node-a.pem").read_bytes().replace(b"\n", b"\r\n"))
    (made / "half.pem").write_bytes((made / "node-a.pem").read_bytes()[:200])
    return made


def check(folder: Path, ca: str = "ca", cert: str = "node-a", key: str = "node-a-key", **peer: str) -> None:
    paths = {"ca": ca, "cert": cert, "key": key, "peer_ca": ca, "peer_cert": cert, "peer_key": key, **peer}
    check_tls_files(TLSConfig(**{name: folder / f"{stem}.pem" for name, stem in paths.items()}))


def test_right_certificates_pass(folder: Path) -> None:
    check(folder)
    for form in ("crlf", "marked", "utf16"):
        check(folder, cert=form)
    check(folder, peer_cert="node-b", peer_key="node-b-key")


@pytest.mark.parametrize(
    ("files", "setting", "why"),
    [
        ({"ca": "empty"}, "tls_ca", "empty.pem is empty"),
        ({"ca": "missing"}, "tls_ca", "cannot read"),
        ({"ca": "node-a"}, "tls_ca", "certificate of a node or client"),
        ({"cert": "half"}, "tls_cert", "not a PEM file"),
        ({"cert": "node-a-key"}, "tls_cert", "no certificate"),
        ({"cert": "node-b"}, "tls_key", "is not the key of tls_cert"),
        ({"key": "node-a"}, "tls_key", "no private key"),
        ({"peer_ca": "node-b"}, "tls_peer_ca", "certificate of a node or client"),
        ({"peer_cert": "node-b"}, "tls_peer_key", "is not the key of tls_peer_cert"),
    ],
)
def test_wrong_certificates_are_named_with_their_setting(
    folder: Path, files: dict[str, str], setting: str, why: str
) -> None:
    with pytest.raises(ConfigError, match=f"^{setting}: .*{why}"):
        check(folder, **files)
