"""Parse and check the settings for encryption. No message repeats a value, which may be a key by mistake."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from tallystick_node.config.values import ConfigError, NodeConfig

_KEY_TEXT: Final = re.compile(r"[A-Za-z0-9+/_-]{43}=?|[0-9a-fA-F]{64}")
_VARIABLE: Final = re.compile(r"(?:^|[?&]pin-source=)env:([^&]+)", re.IGNORECASE)


def read_key_location(raw: object) -> str:
    """Parse `SCHEME:LOCATION`. The scheme is checked when the key is opened."""
    scheme, _, location = raw.strip().partition(":") if isinstance(raw, str) else ("", "", "")
    is_key = scheme.lower() == "file" and _KEY_TEXT.fullmatch(location) and not os.path.lexists(location)
    if not location or is_key:
        raise ValueError("must say where the key is, such as file:/etc/tallystick/master.key, and not contain it")
    return f"{scheme}:{location}"


def read_key_path(raw: object) -> Path:
    """Parse the path of an existing file with a key."""
    path = Path(os.path.expanduser(str(raw).strip()))  # noqa: PTH111 - raises nothing for an unknown user
    if not os.path.isfile(path):  # noqa: PTH113 - raises nothing for a name that is too long
        raise ValueError("must be the path of an existing file; `tallystick keys new` makes the keys")
    return path


def key_variables(*locations: str | None) -> list[str]:
    """Return the environment variables that these settings name."""
    return [name for location in locations if location for name in _VARIABLE.findall(unquote(location.strip()))]


def check_encryption(config: NodeConfig) -> None:
    """Check the settings that depend on `encryption_key`."""
    if config.encryption_key is None:
        for name in ("encryption_old_key", "recovery_key"):
            if getattr(config, name) is not None:
                raise ConfigError("encryption_key", f"is missing, but {name} is set; set both, or neither")
        if config.require_encryption:
            raise ConfigError("encryption_key", "is missing, but require_encryption is set; set it on this node too")
        return
    if config.recovery_key is None:
        raise ConfigError(
            "recovery_key",
            "is missing, but encryption_key is set; without it a lost master key loses all data. "
            "`tallystick keys new` makes one",
        )
    if config.tls is None and len(config.members) > 1:
        raise tls_needed()
    scheme, _, location = config.encryption_key.partition(":")
    key_file = Path(os.path.realpath(os.path.expanduser(location)))  # noqa: PTH111 - as above
    if scheme.lower() == "file" and key_file.is_relative_to(os.path.realpath(config.data_folder)):
        raise ConfigError("encryption_key", "is in the data folder, where a copy of the data has it too; move it")


def tls_needed() -> ConfigError:
    """Return the error for an encrypted node that has peers and no TLS."""
    return ConfigError(
        "encryption_key",
        "needs TLS, since nodes send each other data and the keys of copies; set tls_ca, tls_cert and tls_key",
    )
