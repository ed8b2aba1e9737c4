"""The TLS of a running node: the credentials of its ports and links, their reload, and alarms for its certificates."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import grpc

from tallystick._common.encryption.pem import read_pem
from tallystick_node.config.tls_files import check_tls_files, digests_of
from tallystick_node.config.tls_reload import TLSReload
from tallystick_node.config.values import ConfigError, TLSConfig
from tallystick_node.peers.grpc_setup import PeerCredentials, mutual_context, read_peer_credentials
from tallystick_node.peers.identity import certificate_name

if TYPE_CHECKING:
    from cryptography import x509


log = logging.getLogger(__name__)

EXPIRED: Final = "CERTIFICATE_EXPIRED"
"""Alarm, followed by a colon and the setting: the certificate is expired or not valid yet."""

_EXPIRES: Final = "CERTIFICATE_EXPIRES"
"""Alarm, followed by a colon and the setting: the certificate expires soon."""

UNNAMED: Final = "CERTIFICATE_UNNAMED"
"""Alarm, followed by a colon and the setting: the certificate lacks the name that other nodes expect."""

_SOON_MS: Final = 14 * 86_400_000
"""Remaining time at which a certificate counts as expiring soon; a tenth of its lifetime, if that is shorter."""

TLS_LOOK_S: Final = 2.0
"""How often a node looks whether its TLS files have changed. It uses them once two looks have found the same."""
TLS_AGAIN_S: Final = 60.0
"""After this long, a node tries TLS files again that it has refused, since a certificate may have become valid."""


class NodeTLS:
    """Makes the credentials of the ports, and replaces all of them if the files have changed.

    Args:
        peers: the credentials that the links share. They are changed in place.
        digests: those of the files from before anything was made of them.
    """

    def __init__(
        self, node_id: str, files: TLSConfig, peers: PeerCredentials, certificates: Certificates, digests: list[bytes]
    ) -> None:
        self._node_id, self._files, self._in_use = node_id, files, digests
        self._is_asked = asyncio.Event()
        self.parts = TLSReload()
        self.parts.add(partial(certificates.load, files), certificates.use)
        self.parts.add(self._load_for_peers, peers.connect_with)
        self._passed_self_test = not peers.self_test(node_id)
        peers.server = self.parts.grpc_server(files.peer_ca, files.peer_cert, files.peer_key)
        if peers.tcp is not None:
            load = partial(mutual_context, ssl.PROTOCOL_TLS_SERVER, files.peer_ca, files.peer_cert, files.peer_key)
            self.parts.server_context(peers.tcp.server, load)

    def for_clients(self, *, needs_certificate: bool) -> grpc.ServerCredentials:
        """Return the credentials of one gRPC port for clients."""
        return self.parts.grpc_server(self._files.ca if needs_certificate else None, self._files.cert, self._files.key)

    def follow_for_clients(self, context: ssl.SSLContext) -> ssl.SSLContext:
        """Return the context of the TCP port for clients, which from now on follows each reload."""
        load = partial(mutual_context, ssl.PROTOCOL_TLS_SERVER, self._files.ca, self._files.cert, self._files.key)
        return self.parts.server_context(context, load)

    def reload(self) -> None:
        """Have `follow_files` read the files now, whether or not they have changed."""
        self._is_asked.set()

    async def follow_files(self) -> None:
        """Use changed files once they have come to rest, since a key and its certificate may not come together."""
        clock = asyncio.get_running_loop().time
        seen, refused, again_s = self._in_use, self._in_use, 0.0
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_asked.wait(), TLS_LOOK_S)
            is_asked = self._is_asked.is_set()
            self._is_asked.clear()
            before, seen = seen, await asyncio.to_thread(digests_of, self._files)
            if not (is_asked or (before == seen != self._in_use and (seen != refused or clock() >= again_s))):
                continue
            try:
                uses = await asyncio.to_thread(self._load, seen)
            except (ConfigError, OSError, ValueError) as error:
                refused, again_s = seen, clock() + TLS_AGAIN_S
                log.error(
                    "the TLS files cannot be used: the node keeps those that it has, but correct them before it "
                    "restarts",
                    extra={"event": "tls_reload_failed", "why": str(error)},
                )
                continue
            for use in uses:
                use()
            self._in_use = seen
            log.info("the TLS files were read again, and new connections use them", extra={"event": "tls_reloaded"})

    def _load(self, digests: list[bytes]) -> list[Callable[[], None]]:
        check_tls_files(self._files)
        uses = self.parts.load()
        if digests_of(self._files) != digests:  # A port might have got the old key with the new certificate.
            raise ValueError("they have changed while the node was reading them")
        return uses

    def _load_for_peers(self) -> PeerCredentials:
        files = self._files
        new = read_peer_credentials(files.peer_ca, files.peer_cert, files.peer_key)
        # A node may trust other CAs than its own, or have no peers. Then the old files failed this test too.
        if self._passed_self_test and (why := new.self_test(self._node_id)):
            raise ValueError(f"nodes that trust {files.peer_ca} would refuse {files.peer_cert}: {why}")
        return new


class _Certificate(NamedTuple):
    """A file with certificates.

    Attributes:
        begins_ms, ends_ms: validity of a complete chain, or of at least one CA.
        lacks: missing name, or "".
    """

    setting: str
    path: Path
    begins_ms: int
    ends_ms: int
    lacks: str


class Certificates:
    """Alarms for the certificates of one node: expired, about to expire, or without the node's name.

    Args:
        tls: TLS settings of the node, or None.
        has_peers: returns whether there are other nodes, which check the name.
    """

    def __init__(
        self, node_id: str, tls: TLSConfig | None, unix_ms: Callable[[], int], has_peers: Callable[[], bool]
    ) -> None:
        self._all = [] if tls is None else list(_read_all(node_id, tls))
        self._node_id = node_id
        self._unix_ms = unix_ms
        self._has_peers = has_peers
        self._logged: frozenset[str] = frozenset()

    @property
    def ends_ms(self) -> Mapping[str, int]:
        """The time at which each certificate expires, by setting."""
        return {each.setting: each.ends_ms for each in self._all}

    def alarms(self) -> Mapping[str, str]:
        """Return the active alarms, each with its reason."""
        now_ms, has_peers = self._unix_ms(), self._has_peers()
        return {alarm: why for each in self._all for alarm, why in _alarms(each, now_ms, has_peers=has_peers)}

    def load(self, tls: TLSConfig) -> list[_Certificate]:
        """Read the files again, for `use`. Raises ValueError if one is not valid now, unless the old one wasn't."""
        found, active = list(_read_all(self._node_id, tls)), self.alarms()
        for each in found:
            for alarm, why in _alarms(each, self._unix_ms(), has_peers=self._has_peers()):
                if alarm not in active and not alarm.startswith(_EXPIRES):
                    raise ValueError(why)
        return found

    def use(self, loaded: list[_Certificate]) -> None:
        """Base the alarms on these certificates from now on."""
        self._all = loaded

    def log_new_alarms(self) -> None:
        """Log each alarm when it begins."""
        alarms = self.alarms()
        for alarm in alarms.keys() - self._logged:
            write = log.warning if alarm.startswith(_EXPIRES) else log.error
            write(alarms[alarm], extra={"event": "certificate_alarm", "alarm": alarm})
        self._logged = frozenset(alarms)


def _alarms(each: _Certificate, now_ms: int, *, has_peers: bool) -> Iterator[tuple[str, str]]:
    advice = "Replace the file with a new certificate"
    if now_ms >= each.ends_ms:
        yield f"{EXPIRED}:{each.setting}", f"{each.path} expired on {_date(each.ends_ms)}. {advice}"
    elif now_ms < each.begins_ms:
        yield f"{EXPIRED}:{each.setting}", f"{each.path} is not valid before {_date(each.begins_ms)}. Check the clock"
    elif now_ms >= each.ends_ms - min(_SOON_MS, (each.ends_ms - each.begins_ms) // 10):
        yield f"{_EXPIRES}:{each.setting}", f"{each.path} expires on {_date(each.ends_ms)}. {advice}"
    if each.lacks and has_peers:
        why = f"{each.path} does not contain the name {each.lacks}, so other nodes refuse this one. {advice}"
        yield f"{UNNAMED}:{each.setting}", why


def _date(unix_ms: int) -> str:
    return datetime.fromtimestamp(unix_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M UTC")


def _read_all(node_id: str, tls: TLSConfig) -> Iterator[_Certificate]:
    """Yield each file once, under the first setting with its path."""
    from cryptography import x509  # imported here, since only nodes with TLS need it

    settings = {
        "tls_ca": tls.ca, "tls_cert": tls.cert, "tls_peer_ca": tls.peer_ca, "tls_peer_cert": tls.peer_cert
    }  # fmt: skip
    seen: set[Path] = set()
    for setting, path in settings.items():
        if path in seen:
            continue
        seen.add(path)
        try:
            found = x509.load_pem_x509_certificates(read_pem(path))
        except ValueError:  # gRPC reports the error
            continue
        begins = [_unix_ms(each.not_valid_before_utc) for each in found]
        ends = [_unix_ms(each.not_valid_after_utc) for each in found]
        if setting.endswith("_ca"):  # a single valid CA is enough
            yield _Certificate(setting, path, min(begins), max(ends), "")
        else:
            name = certificate_name(node_id)
            lacks = name if path == tls.peer_cert and name not in _names(found[0]) else ""
            yield _Certificate(setting, path, max(begins), min(ends), lacks)


def _unix_ms(time: datetime) -> int:
    return int(time.timestamp() * 1000)


def _names(certificate: x509.Certificate) -> list[str]:
    from cryptography import x509

    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return names.get_values_for_type(x509.DNSName)
