"""Identity of nodes in the metadata of calls, and in certificates.

- With TLS, a node's certificate must confirm the node id in its metadata.
- `data_id` identifies a node's data folder, and `log_end` reveals an older copy of it: see `member_logs.py`. Nodes of
  version 1.0 send neither, and those of 1.1 may send no `log_end`.
- Nodes of the same major peer version can communicate. A minor version only adds to it, and its additions are written
  to the log once all members read them (`consensus/version_upgrade.py`). From then on, older nodes are refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from tallystick_node.consensus.members import NEWEST_VERSION

PEER_VERSION: Final = f"1.{NEWEST_VERSION}"
"""Version of the protocol between nodes, as major.minor."""

_CLUSTER_ID: Final = "tallystick-cluster-id"
NODE_ID_KEY: Final = "tallystick-node-id"
_INCARNATION: Final = "tallystick-incarnation"
_DATA_ID: Final = "tallystick-data-id"
_PEER_VERSION: Final = "tallystick-peer-version"
_LOG_END: Final = "tallystick-log-end"
_INCARNATION_MAX: Final = 2**64 - 1
_DATA_ID_CHARS: Final = 64
_MINOR_DIGITS: Final = 6

LogEnd: TypeAlias = tuple[int, int]
"""Term and index of the last entry of a log. The log with the greater end has all committed entries of the other."""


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


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """Identity that a caller claims. `data_id` is empty and `log_end` None if it sent none."""

    cluster_id: str
    node_id: str
    incarnation: int
    version: str
    data_id: str = ""
    log_end: LogEnd | None = None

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
        *log_end,
    )


def from_metadata(metadata: Iterable[tuple[str, str | bytes]]) -> PeerIdentity:
    """Return the caller's identity.

    Raises:
        ValueError: a key is missing or invalid. The message names it.
    """
    given = {key: value for key, value in metadata if isinstance(value, str)}
    for key in (_CLUSTER_ID, NODE_ID_KEY, _INCARNATION, _PEER_VERSION):
        if not given.get(key):
            raise ValueError(f"{key} is missing")
    incarnation = _read_number(_INCARNATION, given[_INCARNATION])
    data_id = given.get(_DATA_ID, "")
    if len(data_id) > _DATA_ID_CHARS:
        raise ValueError(f"{_DATA_ID} is longer than {_DATA_ID_CHARS} characters")
    log_end: LogEnd | None = None
    if _LOG_END in given:
        term, _, index = given[_LOG_END].partition(".")
        log_end = (_read_number(_LOG_END, term), _read_number(_LOG_END, index))
    return PeerIdentity(given[_CLUSTER_ID], given[NODE_ID_KEY], incarnation, given[_PEER_VERSION], data_id, log_end)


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


def certificate_name(node_id: str) -> str:
    """Return the DNS name that a node's certificate must contain."""
    return f"{node_id}.node.tallystick"
