"""Reads environment variables: removes quotes around values, and detects misspelled names of settings.

Other programs use variables with the same prefix, for example the command line and Kubernetes. So an unknown variable
is an error only if its name resembles that of a setting, or if it seems meant to encrypt the node. The
node logs the names of the others.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterator, Mapping
from typing import Final

from tallystick._common.encryption.store_keys import OF_ENCRYPTION, OF_KUBERNETES
from tallystick_node.config.settings import ENCRYPTION_KEY, ENVIRONMENT_PREFIX, SETTINGS
from tallystick_node.config.values import ConfigError

TEST_MACHINE: Final = "TALLYSTICK_TEST_MACHINE"
"""Not a setting: with it, the test kit changes the clock and the disk of a node."""

_QUOTES: Final = ("'", '"')
_ALIKE: Final = 0.8
"""Minimum similarity (`difflib` ratio) of a misspelled name."""

_OF_CLIENTS: Final = frozenset(
    ("ACTOR", "COMPLETE", "CONFIG", "ENDPOINTS", "NAMESPACE", "TIMEOUT", "TOKEN_FILE", "TRANSPORT")
) | {"RECOVERY_PASSPHRASE", "STORE_KEY", "STORE_OLD_KEY", "STORE_RECOVERY_KEY"}
"""Variables of the command line."""

_OF_EXAMPLES: Final = "TALLYSTICK_COMMAND"


def without_quotes(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables with our prefix, without quotes around their values.

    Shells remove such quotes, but `docker run --env-file`, for example, does not.

    Raises:
        ConfigError: a variable that Tallystick reads has a quote at only one end.
    """
    of_others = {*_unknown(environment), _OF_EXAMPLES}
    return {
        name: _unquoted(name, value, may_refuse=name not in of_others)
        for name, value in environment.items()
        if _is_ours(name)
    }


def check_names(environment: Mapping[str, str], of_keys: Collection[str] = ()) -> None:
    """Raise an error for variables that look like a misspelled setting, which the node would otherwise ignore.

    `of_keys` are the variables that contain master keys, which may have any name.

    Raises:
        ConfigError: names the variable and the intended one.
    """
    for name in _unknown(environment):
        setting = _most_similar(name[len(ENVIRONMENT_PREFIX) :])
        if setting is not None and name not in of_keys:
            raise ConfigError(name, f"is not a setting; did you mean {setting}? Rename the variable, or remove it")


def unknown_names(environment: Mapping[str, str]) -> list[str]:
    """Return the variables with our prefix that are neither settings nor known from other programs."""
    return sorted(_unknown(environment))


def _unknown(environment: Mapping[str, str]) -> Iterator[str]:
    known = {setting.variable for setting in SETTINGS} | {ENVIRONMENT_PREFIX + name for name in _OF_CLIENTS}
    for name, value in environment.items():
        if not value or not _is_ours(name) or name in known or name in (TEST_MACHINE, _OF_EXAMPLES):
            continue
        if OF_KUBERNETES.fullmatch(name[len(ENVIRONMENT_PREFIX) :]) is None:
            yield name


def _is_ours(name: str) -> bool:
    return name.upper().startswith(ENVIRONMENT_PREFIX)


def _most_similar(rest: str) -> str | None:
    """Return the variable whose name is most similar to `rest`, a name without the prefix, or None."""
    word = rest.upper().replace("-", "_")
    names: dict[str, str] = {}
    for setting in SETTINGS:
        names[setting.variable[len(ENVIRONMENT_PREFIX) :]] = setting.variable
        names[setting.flag.removeprefix("--").upper().replace("-", "_")] = setting.variable
    near = difflib.get_close_matches(word, names, n=1, cutoff=_ALIKE)
    if near:
        return names[near[0]]
    return ENCRYPTION_KEY.variable if OF_ENCRYPTION.search(word) else None


def _unquoted(name: str, value: str, *, may_refuse: bool) -> str:
    text = value.strip()
    if len(text) > 1 and text.startswith(_QUOTES) and text[0] == text[-1]:
        return text[1:-1]
    if may_refuse and (text.startswith(_QUOTES) or text.endswith(_QUOTES)):
        raise ConfigError(name, "has a quote at only one end of its value; remove it")
    return value
