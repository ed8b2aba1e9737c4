"""Errors about keys. None of them means damage, and no file has changed when one is raised."""

from __future__ import annotations

from tallystick_node.storage.errors import StorageError


class KeysError(StorageError):
    """Base class: encrypted data cannot be opened with the keys that were given."""


class WrongKeyError(KeysError):
    """The key is another than the one that the data was encrypted with."""


class KeyUnavailableError(KeysError):
    """A key is not set or cannot be read, or its service doesn't answer or refuses the caller."""


class KeyringMissingError(KeysError):
    """The folder is encrypted, but its keyring is missing, unreadable, or belongs to other files."""


class NoKeyError(KeyUnavailableError):
    """A key is needed, and no setting or option names one."""
