"""Convert the arguments of `connect` to the parts of a client."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

from tallystick._extras import install_advice
from tallystick._rpc.calls import Calls
from tallystick._rpc.endpoint import Endpoint, parse_address
from tallystick._rpc.endpoints import Endpoints
from tallystick._rpc.environment import Environment
from tallystick._rpc.tls import TLS, Certificates
from tallystick._rpc.token import Token, TokenLike
from tallystick._store_keys import StoreKeys
from tallystick.causality.read_tracker import ReadTracker, TaskReadTrackers
from tallystick.errors import Invalid
from tallystick.secrets.guard import Guard
from tallystick.secrets.sources import SecretSource
from tallystick.secrets.subject_keys import SubjectKeys


def traced_calls() -> type[Calls]:
    """Return the class of calls with spans. Raises `Invalid` if OpenTelemetry is not installed."""
    try:
        from tallystick._rpc.tracing import TracedCalls
    except ImportError as error:
        raise Invalid(f"tracing needs OpenTelemetry: {install_advice('otel')}") from error
    return TracedCalls


def trackers(observe: bool | Literal["task"]) -> ReadTracker | TaskReadTrackers:
    """Return the tracker of reads. Raises `Invalid` for another text than "task"."""
    if isinstance(observe, str) and observe != "task":
        raise Invalid(f'observe is True, False or "task", not {observe!r}', metadata={"field": "observe"})
    return TaskReadTrackers() if observe == "task" else ReadTracker(is_on=observe)


def token_of(source: TokenLike | None, tls: TLS | None, folder: Path | None) -> Token | None:
    """Return the client's token. Raises `Invalid` if the source has none, or if it would be sent unencrypted."""
    if source is None:
        return None
    if folder is not None:
        raise Invalid("a store in a folder has no access rules: leave out the token", metadata={"field": "token"})
    if tls is None:
        raise Invalid('a token is sent only over TLS: add tls=TLS(ca="ca.pem")', metadata={"field": "token"})
    return Token(source)


def secret_entries(given: Iterable[SecretSource | SubjectKeys]) -> tuple[SecretSource | SubjectKeys, ...]:
    """Return the entries of `secrets=`. Raises `Invalid` for anything else, without showing it."""
    entries = tuple(given) if isinstance(given, Iterable) else (None,)
    if not all(isinstance(each, SecretSource | SubjectKeys) for each in entries):
        raise Invalid('secrets is a list of sources, such as [Env("CRM_*")]', metadata={"field": "secrets"})
    if sum(isinstance(each, SubjectKeys) for each in entries) > 1:
        raise Invalid("secrets may have only one store for the keys of subjects", metadata={"field": "secrets"})
    return entries


def guard_of(entries: Sequence[object], calls: Calls, *, redact: bool) -> Guard | None:
    """Return the guard of a client; None if it has nothing to redact."""
    sources = [each for each in entries if isinstance(each, SecretSource)]
    if not (sources or redact):
        return None
    return Guard(sources, kinds=redact, clock=calls.outside.clock, timeout_s=calls.timeout_s)


def endpoints_of(
    addresses: Sequence[str],
    tls: TLS | None,
    token: Token | None,
    folder: Path | None,
    machine: Environment,
    *,
    pinned: bool,
    keys: StoreKeys,
) -> Endpoints:
    """Return a client's endpoints. With a token it stays on them, since nodes name their ports for certificates."""
    certificates = Certificates(tls) if tls is not None else None

    def make(address: str) -> Endpoint:
        if folder is not None and address == str(folder):
            from tallystick._folder.endpoint import FolderEndpoint

            return FolderEndpoint(folder, machine, keys)
        return Endpoint(address, certificates, machine, token)

    return Endpoints(addresses, make, machine.rng, pinned=pinned or folder is not None or token is not None)


def addresses_of(endpoints: str | Path | Sequence[str]) -> list[str]:
    """Return each endpoint as `host:port`. Raises `Invalid` if one is not an address."""
    texts = str(endpoints).split(",") if isinstance(endpoints, str | Path) else endpoints
    return [parse_address(text) for text in texts if text.strip()]
