"""Loads the configuration of a node, and checks that its settings fit together.

Flags override environment variables, which override the file. Every mistake raises a `ConfigError` that names the
setting and says what to do.
"""

from __future__ import annotations

import difflib
import ipaddress
import tomllib
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path

from tallystick._common.extras import install_advice
from tallystick._common.text_files import decode_text
from tallystick_node.config import settings
from tallystick_node.config.key_settings import check_encryption, key_variables
from tallystick_node.config.parsers import OFF, read_endpoint, split_address
from tallystick_node.config.settings import SETTINGS, Setting
from tallystick_node.config.values import ConfigError, Member, NodeConfig, S3Location, TLSConfig
from tallystick_node.config.variable_checks import check_names, without_quotes


def load(flags: Mapping[str, object], environment: Mapping[str, str], file: Path | None = None) -> NodeConfig:
    """Return the configuration from flags, environment variables, file and defaults, in this order of precedence.

    Args:
        flags: values by setting name; None means not given.
        environment: as `os.environ`. Empty variables are ignored, and quotes around values are removed.
        file: TOML file with the settings as top-level keys.

    Raises:
        ConfigError: a value is missing, invalid, unknown, or conflicts with another.
    """
    values = _Values(flags, without_quotes(environment), {} if file is None else _read_file(file))
    key, old_key = values.given(settings.ENCRYPTION_KEY), values.given(settings.ENCRYPTION_OLD_KEY)
    check_names(environment, key_variables(key, old_key))
    node_id = values.required(settings.NODE_ID)
    client_address = values.required(settings.CLIENT_ADDRESS)
    peer_address = values.required(settings.PEER_ADDRESS)
    advertised = _advertised(values, node_id, client_address, peer_address)
    tls = _tls(values)
    config = NodeConfig(
        node_id=node_id,
        data_folder=values.required(settings.DATA_FOLDER),
        members=_with_itself(values.required(settings.MEMBERS), advertised),
        join=_joins(values, node_id),
        auto_join=values.required(settings.AUTO_JOIN),
        auto_join_listed_only=values.required(settings.AUTO_JOIN_LISTED_ONLY),
        contexts=values.required(settings.CONTEXTS),
        http_address=values.given(settings.HTTP_ADDRESS),
        health_address=values.given(settings.HEALTH_ADDRESS),
        otlp_endpoint=values.given(settings.OTLP_ENDPOINT),
        web_origins=values.required(settings.WEB_ORIGINS),
        cluster_id=values.required(settings.CLUSTER_ID),
        client_address=client_address,
        peer_address=peer_address,
        advertise_client=advertised.client_endpoint,
        advertise_peer=advertised.peer_endpoint,
        client_frames_address=_frames_address(values, settings.CLIENT_FRAMES_ADDRESS, client_address),
        advertise_client_frames=values.given(settings.ADVERTISE_CLIENT_FRAMES),
        peer_frames_address=_frames_address(values, settings.PEER_FRAMES_ADDRESS, peer_address),
        advertise_peer_frames=values.given(settings.ADVERTISE_PEER_FRAMES),
        tls=tls,
        insecure=values.required(settings.INSECURE),
        access_admins=values.required(settings.ACCESS_ADMINS),
        token_address=values.given(settings.TOKEN_ADDRESS),
        jwt_issuer=values.given(settings.JWT_ISSUER),
        jwt_audience=values.given(settings.JWT_AUDIENCE),
        jwt_groups_claim=values.required(settings.JWT_GROUPS_CLAIM),
        jwt_keys=values.given(settings.JWT_KEYS),
        audit=values.required(settings.AUDIT),
        audit_folder=values.given(settings.AUDIT_FOLDER),
        audit_kept_bytes=values.required(settings.AUDIT_KEPT_BYTES),
        harden_process=values.required(settings.HARDEN_PROCESS),
        encryption_key=key,
        encryption_old_key=old_key,
        recovery_key=values.given(settings.RECOVERY_KEY),
        require_encryption=values.required(settings.REQUIRE_ENCRYPTION),
        election_timeout_min_s=values.required(settings.ELECTION_TIMEOUT_MIN_S),
        election_timeout_max_s=values.required(settings.ELECTION_TIMEOUT_MAX_S),
        heartbeat_s=values.required(settings.HEARTBEAT_S),
        read_lease=values.required(settings.READ_LEASE),
        local_reads_max_age_s=values.given(settings.LOCAL_READS_MAX_AGE_S),
        journal_segment_bytes=values.required(settings.JOURNAL_SEGMENT_BYTES),
        journal_kept_bytes=values.required(settings.JOURNAL_KEPT_BYTES),
        disk_reserve_bytes=values.required(settings.DISK_RESERVE_BYTES),
        watch_history_events=values.required(settings.WATCH_HISTORY_EVENTS),
        max_concurrent_calls=values.required(settings.MAX_CONCURRENT_CALLS),
        payload_grace_s=values.required(settings.PAYLOAD_GRACE_S),
        runs_kept_s=values.required(settings.RUNS_KEPT_S),
        run_output_kept_s=values.required(settings.RUN_OUTPUT_KEPT_S),
        archives=values.required(settings.ARCHIVES),
        retention_every_s=values.required(settings.RETENTION_EVERY_S),
        log_level=values.required(settings.LOG_LEVEL),
        log_format=values.required(settings.LOG_FORMAT),
    )
    _check(config)
    _check_tokens(config)
    check_encryption(config)
    return config


class _Values:
    """Looks up settings in flags, environment variables and the file."""

    def __init__(self, flags: Mapping[str, object], environment: Mapping[str, str], file: Mapping[str, object]) -> None:
        self._flags = flags
        self._environment = environment
        self._file = file

    def given[T](self, setting: Setting[T]) -> T | None:
        """Return the parsed value, or None if it is not set."""
        raw = self._raw(setting)
        if raw is None:
            return None
        try:
            return setting.read(raw)
        except ValueError as error:
            raise ConfigError(setting.name, str(error)) from error

    def required[T](self, setting: Setting[T]) -> T:
        """Return the parsed value or its default. Raises ConfigError if there is neither."""
        given = self.given(setting)
        if given is not None:
            return given
        if setting.default is not None:
            return setting.default
        raise ConfigError(
            setting.name, f'is missing; set {setting.flag}, {setting.variable} or "{setting.name}" in the file'
        )

    def _raw[T](self, setting: Setting[T]) -> object:
        flag = self._flags.get(setting.name)
        if flag is not None:
            return flag
        return self._environment.get(setting.variable) or self._file.get(setting.name)


def _read_file(path: Path) -> Mapping[str, object]:
    try:
        values = tomllib.loads(decode_text(path.read_bytes()))
    except OSError as error:
        raise ConfigError("config", f"cannot read {path}: {error.strerror}") from error
    except ValueError as error:  # TOMLDecodeError is one
        raise ConfigError("config", f"{path} is not a TOML file: {error}") from error
    known = [setting.name for setting in SETTINGS]
    for name in values:
        if name not in known:
            near = difflib.get_close_matches(name, known, n=1)
            advice = f'did you mean "{near[0]}"?' if near else f"the settings are {', '.join(known)}"
            raise ConfigError(name, f"is not a setting, but is in {path}; {advice}")
    return values


def _with_itself(members: tuple[Member, ...], me: Member) -> tuple[Member, ...]:
    return members if any(member.node_id == me.node_id for member in members) else (*members, me)


def _joins(values: _Values, node_id: str) -> bool:
    """Return whether this node is not one of those that form the cluster."""
    listed = [member.node_id for member in values.required(settings.MEMBERS)]
    is_unlisted = bool(listed) and node_id not in listed
    return values.required(settings.JOIN) or (values.required(settings.AUTO_JOIN) and is_unlisted)


def _advertised(values: _Values, node_id: str, client_address: str, peer_address: str) -> Member:
    """Return the addresses of this node for others: from the list of members, advertised, or where it listens."""
    members = values.required(settings.MEMBERS)
    named = {member.node_id: member for member in members}
    if members and node_id not in named and not _joins(values, node_id):
        problem = f'this node, "{node_id}", is not in the list ({", ".join(named)}); add it, or set join'
        raise ConfigError("members", problem)
    me = named.get(node_id, Member(node_id, peer_address, client_address))
    client = values.given(settings.ADVERTISE_CLIENT) or me.client_endpoint
    peer = values.given(settings.ADVERTISE_PEER) or me.peer_endpoint
    for setting, endpoint, member_endpoint in (
        (settings.ADVERTISE_CLIENT, client, me.client_endpoint),
        (settings.ADVERTISE_PEER, peer, me.peer_endpoint),
    ):
        if node_id in named and endpoint.lower() != member_endpoint.lower():
            raise ConfigError(setting.name, f"is {endpoint}, but members has {member_endpoint}; remove this setting")
        try:
            read_endpoint(endpoint)
        except ValueError as error:
            raise ConfigError(setting.name, str(error)) from error
    return named.get(node_id, Member(node_id, peer, client))


def _frames_address(values: _Values, setting: Setting[str], beside: str) -> str | None:
    """Return the configured address, or the host of `beside` with a port that the system chooses; None if disabled."""
    given = values.given(setting)
    if given == OFF:
        return None
    return given or f"{beside.rpartition(':')[0]}:0"


def _tls(values: _Values) -> TLSConfig | None:
    files = {setting.name: values.given(setting) for setting in (settings.TLS_CA, settings.TLS_CERT, settings.TLS_KEY)}
    peer = {
        setting.name: values.given(setting)
        for setting in (settings.TLS_PEER_CA, settings.TLS_PEER_CERT, settings.TLS_PEER_KEY)
    }
    ca, cert, key = files.values()
    if ca is None or cert is None or key is None:
        present = [name for name, path in {**files, **peer}.items() if path is not None]
        missing = [name for name, path in files.items() if path is None]
        if present:
            raise ConfigError(
                missing[0], f"is missing, but {present[0]} is set; TLS needs tls_ca, tls_cert and tls_key"
            )
        return None
    peer_ca, peer_cert, peer_key = peer.values()
    if (peer_cert is None) != (peer_key is None):
        lonely = "tls_peer_key" if peer_key is None else "tls_peer_cert"
        raise ConfigError(lonely, "is missing; a certificate and its key must be set together")
    return TLSConfig(ca, cert, key, peer_ca or ca, peer_cert or cert, peer_key or key)


def _check(config: NodeConfig) -> None:
    """Check settings that depend on each other."""
    if config.join and len(config.members) == 1:
        raise ConfigError("join", "is set, but members is empty; set members to at least one node of the cluster")
    if config.client_address == config.peer_address:
        raise ConfigError("peer_address", "is the same as client_address; use different ports")
    if config.http_address in (config.client_address, config.peer_address):
        raise ConfigError("http_address", "is the same as another address; use a different port")
    taken = [config.client_address, config.peer_address, config.http_address]
    if config.health_address is not None and config.health_address in taken:
        raise ConfigError("health_address", "is the same as another address; use a different port")
    taken.append(config.health_address)
    for key, address in (
        ("client_frames_address", config.client_frames_address),
        ("peer_frames_address", config.peer_frames_address),
    ):
        if address is not None and not address.endswith(":0") and address in taken:
            raise ConfigError(key, "is the same as another address; use a different port")
        taken.append(address)
    if config.election_timeout_min_s >= config.election_timeout_max_s:
        raise ConfigError("election_timeout_max_s", "must be greater than election_timeout_min_s")
    if config.heartbeat_s * 2 > config.election_timeout_min_s:
        raise ConfigError("heartbeat_s", "must be at most half of election_timeout_min_s")
    if config.local_reads_max_age_s is not None and config.local_reads_max_age_s < config.election_timeout_max_s:
        raise ConfigError("local_reads_max_age_s", "must be at least election_timeout_max_s")
    if any(isinstance(archive.location, S3Location) for archive in config.archives) and find_spec("boto3") is None:
        raise ConfigError("archives", "s3:// needs boto3; install tallystick[s3], or use a folder")
    if config.tls is not None or config.insecure:
        return
    addresses = {
        "client_address": config.client_address,
        "peer_address": config.peer_address,
        "client_frames_address": config.client_frames_address,
        "peer_frames_address": config.peer_frames_address,
        "http_address": config.http_address,
    }
    for key, address in addresses.items():
        if address is not None and not _is_loopback(split_address(address, lowest_port=0)[0]):
            raise ConfigError(
                key,
                f"{address} can be reached from other machines and TLS is off; set tls_ca, tls_cert and "
                "tls_key, or set insecure if only trusted machines share the network",
            )


def _check_tokens(config: NodeConfig) -> None:
    """Check the settings for static tokens and JWTs."""
    address = config.token_address
    if address is not None and config.tls is None:
        raise ConfigError("token_address", "needs TLS, since tokens are secret; set tls_ca, tls_cert and tls_key")
    for name in ("client", "peer", "http", "health", "client_frames", "peer_frames"):
        other = getattr(config, f"{name}_address")
        if address is not None and other is not None and _overlap(address, other):
            raise ConfigError("token_address", f"has the port of {name}_address; use a different port")
    jwt = {"jwt_issuer": config.jwt_issuer, "jwt_audience": config.jwt_audience, "jwt_keys": config.jwt_keys}
    present = [name for name, value in jwt.items() if value]
    if not present:
        return
    if missing := [name for name in jwt if name not in present]:
        problem = f"is missing, but {present[0]} is set; JWTs need jwt_issuer, jwt_audience and jwt_keys"
        raise ConfigError(missing[0], problem)
    if config.tls is None:
        raise ConfigError("jwt_issuer", "needs TLS, since tokens are secret; set tls_ca, tls_cert and tls_key")
    if find_spec("jwt") is None:
        raise ConfigError("jwt_issuer", f"needs PyJWT: {install_advice('jwt')}")
    keys = config.jwt_keys or ""
    if "://" in keys and not keys.lower().startswith("https://"):
        raise ConfigError("jwt_keys", "must be a file or an https URL: anyone who can change the keys can make tokens")


def _overlap(one: str, other: str) -> bool:
    """Return whether a process cannot listen on both addresses."""
    (host, port), (other_host, other_port) = split_address(one), split_address(other, lowest_port=0)
    return port == other_port and (host == other_host or bool({host, other_host} & {"0.0.0.0", "::"}))  # noqa: S104


def _is_loopback(host: str) -> bool:
    try:
        return host.lower() == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
