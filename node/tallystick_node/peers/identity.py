"""Identity of nodes in the metadata of calls, and in certificates.

- With TLS, a node's certificate must confirm the node id in its metadata.
- `data_id` identifies a node's data folder, and `log_end` reveals an older copy of it: see `member_logs.py`.
- `encryption` says whether a node is encrypted, and whether it requires that of its peers.
- Nodes of the same major peer version can communicate. A minor version only adds to it, and its additions are written
  to the log once all members read them (`consensus/version_upgrade.py`). From then on, older nodes are refused.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from tallystick_node.config.values import NodeConfig
from tallystick_node.versions import NEWEST_VERSION

PEER_VERSION: Final = f"1.{NEWEST_VERSION}"
"""Version of the protocol between nodes, as major.minor."""

_CLUSTER_ID: Final = "tallystick-cluster-id"
NODE_ID_KEY: Final = "tallystick-node-id"
_INCARNATION: Final = "tallystick-incarnation"
_DATA_ID: Final = "tallystick-data-id"
_PEER_VERSION: Final = "tallystick-peer-version"
_LOG_END: Final = "tallystick-log-end"
_ENCRYPTION: Final = "tallystick-encryption"
_INCARNATION_MAX: Final = 2**64 - 1
_DATA_ID_CHARS: Final = 64
_MINOR_DIGITS: Final = 6

type LogEnd = tuple[int, int]
"""Term and index of the last entry of a log. The log with the greater end has all committed entries of the other."""


class PeerEncryption(enum.StrEnum):
    """What a node says about the encryption of its data folder. `REQUIRED` includes `ON`."""

    OFF = "off"
    ON = "on"
    REQUIRED = "required"

    @classmethod
    def of(cls, config: NodeConfig, *, is_encrypted: bool) -> PeerEncryption:
        """Return that of a node. Its folder decides, not its key: with a key it may still wait to be converted."""
        if not is_encrypted:
            return cls.OFF
        return cls.REQUIRED if config.require_encryption else cls.ON

    @classmethod
    def parse(cls, text: str) -> PeerEncryption:
        """Return what a peer has sent. Anything else than a known value counts as `OFF`."""
        return next((each for each in cls if each == text), cls.OFF)

    def refuses(self, other: PeerEncryption) -> bool:
        """Return whether a node with this encryption exchanges no data with the other one."""
        return self is PeerEncryption.REQUIRED and other is PeerEncryption.OFF


@dataclass(frozen=True, slots=True)
class LocalNode:
    """Identity of this node.

    Attributes:
        incarnation: increases with each start on the data folder.
        data_id: id of the data folder.
        log_end: returns the current end of the log.
    """

    cluster_id: str
    node_id: str
    incarnation: int
    data_id: str
    log_end: Callable[[], LogEnd] | None = field(default=None, compare=False)
    encryption: PeerEncryption = PeerEncryption.OFF


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """Identity that a caller claims. `log_end` is None except for the link of consensus."""

    cluster_id: str
    node_id: str
    incarnation: int
    version: str
    data_id: str
    log_end: LogEnd | None = None
    encryption: PeerEncryption = field(default=PeerEncryption.OFF, compare=False)

    @property
    def speaks_our_version(self) -> bool:
        """Whether the major version is the same as this node's."""
        return self.version.partition(".")[0] == PEER_VERSION.partition(".")[0]

    @property
    def minor_version(self) -> int:
        """Newest minor version that the caller reads, or 0 if it sent none."""
        minor = self.version.partition(".")[2]
        return int(minor) if minor.isascii() and minor.isdigit() and len(minor) <= _MINOR_DIGITS else 0


def to_metadata(local: LocalNode, *, with_log_end: bool = False) -> tuple[tuple[str, str], ...]:
    """Return the metadata with which this node identifies itself.

    Args:
        with_log_end: include the end of the log. Only for the link of consensus: nothing is acknowledged before that is
            accepted, while the log may grow during other calls.
    """
    log_end = () if local.log_end is None or not with_log_end else ((_LOG_END, "{}.{}".format(*local.log_end())),)
    return (
        (_CLUSTER_ID, local.cluster_id),
        (NODE_ID_KEY, local.node_id),
        (_INCARNATION, str(local.incarnation)),
        (_DATA_ID, local.data_id),
        (_PEER_VERSION, PEER_VERSION),
        (_ENCRYPTION, local.encryption.value),
        *log_end,
    )


def from_metadata(metadata: Iterable[tuple[str, str | bytes]]) -> PeerIdentity:
    """Return the caller's identity.

    Raises:
        ValueError: a key is missing or invalid. The message names it.
    """
    given = {key: value for key, value in metadata if isinstance(value, str)}
    for key in (_CLUSTER_ID, NODE_ID_KEY, _INCARNATION, _PEER_VERSION, _DATA_ID):
        if not given.get(key):
            raise ValueError(f"{key} is missing")
    incarnation = _read_number(_INCARNATION, given[_INCARNATION])
    data_id = given[_DATA_ID]
    if len(data_id) > _DATA_ID_CHARS:
        raise ValueError(f"{_DATA_ID} is longer than {_DATA_ID_CHARS} characters")
    log_end: LogEnd | None = None
    if _LOG_END in given:
        term, _, index = given[_LOG_END].partition(".")
        log_end = (_read_number(_LOG_END, term), _read_number(_LOG_END, index))
    encryption = PeerEncryption.parse(given.get(_ENCRYPTION, ""))
    version = given[_PEER_VERSION]
    return PeerIdentity(given[_CLUSTER_ID], given[NODE_ID_KEY], incarnation, version, data_id, log_end, encryption)


def _read_number(key: str, digits: str) -> int:
    if not (digits.isascii() and digits.isdigit() and len(digits) <= len(str(_INCARNATION_MAX))):
        raise ValueError(f"{key} is not a number")
    return int(digits)


def too_old(node_id: str, version: int, needed: int) -> str:
    """Return the message for a node that reads only older versions than the cluster uses."""
    return (
        f"Node {node_id} supports peer version 1.{version}, but this cluster uses 1.{needed}: "
        "install the version of tallystick that the other nodes use, and start it again."
    )


def not_encrypted(node_id: str, requiring_id: str) -> str:
    """Return the message for a node that another one refuses because of `require_encryption`."""
    return (
        f"Node {requiring_id} has require_encryption, and node {node_id} is not encrypted: "
        f"start {node_id} with encryption_key and recovery_key."
    )


def certificate_name(node_id: str) -> str:
    """Return the DNS name that a node's certificate must contain."""
    return f"{node_id}.node.tallystick"
