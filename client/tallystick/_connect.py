"""The function `connect`. It imports little, so that the node of a folder starts while the client is being loaded."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

from tallystick._common.encryption.store_keys import check_folder_may_be_plain, has_store_keys
from tallystick._connection.folder.files import folder_from
from tallystick._model.consistency import Consistency

if TYPE_CHECKING:
    from tallystick._client import Client
    from tallystick._connection.folder.early_start import EarlyStart
    from tallystick._connection.tls import TLS
    from tallystick.schemas.known_schemas import SchemaKnowledge
    from tallystick.secrets.sources import SecretSource
    from tallystick.secrets.subject_keys import SubjectKeys

DEFAULT_NAMESPACE: Final = "default"
DEFAULT_TIMEOUT_S: Final = 10.0


def connect(
    endpoints: str | Path | Sequence[str] | None = None,
    *,
    namespace: str | None = None,
    tls: TLS | None = None,
    token: str | Path | Callable[[], str] | None = None,
    consistency: Consistency = Consistency.LINEARIZABLE,
    timeout_s: float = DEFAULT_TIMEOUT_S,
    actor: str = "",
    data_folder: str | Path | None = None,
    pinned: bool = False,
    schemas: Iterable[SchemaKnowledge] = (),
    observe: bool | Literal["task"] = True,
    tracing: bool = False,
    store_key: str | bytes | None = None,
    store_old_key: str | bytes | None = None,
    secrets: Iterable[SecretSource | SubjectKeys] = (),
    redact: bool = False,
    previews: bool = False,
    record_requests: bool = True,
) -> Client:
    """Create a client for a cluster, or for a store in a folder.

    The function returns at once, and the client connects when you make its first call. Use one client for your whole
    program, and close it at the end, either with `async with` or by calling `Client.close`.

    Example:
        async with tallystick.connect("./agents") as client:  # A store in a folder needs no server.
            print(await client.agent("support").get_state())

    Args:
        endpoints: Where the store is. For a folder on this machine, pass a `Path`, or a string that begins with `/`,
            `./`, `../` or `~/`. For a cluster, pass `host:port` addresses, in a list or separated by commas. One
            address is enough to find the leader, and a client uses at most 32. The default is the variable
            `TALLYSTICK_ENDPOINTS` if it is set, and otherwise the addresses of `tallystick dev`.
        namespace: The namespace of the agents and contexts that the client works with. The default is `"default"`. If
            you pass no `endpoints`, the variable `TALLYSTICK_NAMESPACE` overrides this default.
        tls: The certificates for `TLS`. Without them, connections are not encrypted. The files are read again for each
            new connection, so renewing a certificate needs no restart. If a certificate has expired or doesn't fit its
            key, calls raise `Unavailable` with a message that says so.
        token: A token or JWT: a string, the `Path` of a file that holds it, or a function that returns it. A token
            needs `tls`, in which `ca` alone is enough, and it implies `pinned`. A file is read again when it changes.
            A function is called again, on a thread, when its token is refused.
        consistency: The default `Consistency` of reads.
        timeout_s: The default time limit of a call in seconds, including its retries.
        actor: The name of the writer, which is stored with each mutation. With TLS, the name in the certificate is
            stored instead.
        data_folder: The folder for local copies of shared contexts. By default, they are kept in memory.
        pinned: Use only the given endpoints, and not those that the nodes report. This helps to inspect a single node.
        schemas: The upcasters of this program, and the schema versions that it supports without an upcaster.
        observe: Whether each mutation records which other agents and contexts this client has read. If unrelated
            requests share the client, pass `"task"` to record only the reads of the current task, or of the current
            thread with `tallystick.sync`.
        tracing: Make OpenTelemetry spans for runs, for their steps, and for each call within a span of your program. A
            run continues the trace in which it was started. This needs the extra `otel`.
        store_key: A key of 32 bytes, also accepted as Base64 or hex, that encrypts a store in a folder, outboxes and
            local copies of contexts. Unencrypted files are converted when they are opened. The default is the variable
            `TALLYSTICK_STORE_KEY` if it is set. The value `"plain"` means no encryption.
        store_old_key: The previous key. Files that still have this key are changed to `store_key`. The default is the
            variable `TALLYSTICK_STORE_OLD_KEY`.
        secrets: The sources from which `Client.secrets` resolves secrets, such as `Env` and `Vault`, and at most one
            store for the keys of persons: `FolderKeys` or `VaultKeys`. If you write a secret that the client has
            resolved, its reference is stored in its place.
        redact: Store Tallystick tokens, PEM private keys and AWS key ids as `{"$redacted": "<kind>"}`.
        previews: Store a short form of the arguments of each step, without secrets, in `Step.preview`.
        record_requests: Store the request of each model call for `RunHandle.calls`, without secrets and headers.

    Raises:
        Invalid: An endpoint is not a valid address, `timeout_s` is not above 0, or the upcasters skip a version.
    """
    if endpoints is None:
        endpoints = os.environ.get("TALLYSTICK_ENDPOINTS") or None
        namespace = namespace or os.environ.get("TALLYSTICK_NAMESPACE")
    folder = None if endpoints is None else folder_from(endpoints)
    early = None
    if folder is not None and not has_store_keys(store_key, store_old_key):
        check_folder_may_be_plain()
        early = _start_early(folder)
    from tallystick._client import Client

    return Client(
        _addresses_of(endpoints) if folder is None else [str(folder)],
        namespace=DEFAULT_NAMESPACE if namespace is None else namespace,
        tls=tls,
        token=token,
        consistency=consistency,
        timeout_s=timeout_s,
        actor=actor,
        data_folder=data_folder,
        pinned=pinned,
        schemas=schemas,
        observe=observe,
        folder=folder,
        tracing=tracing,
        store_key=store_key,
        store_old_key=store_old_key,
        secrets=secrets,
        redact=redact,
        previews=previews,
        record_requests=record_requests,
        early=early,
    )


def _start_early(folder: Path) -> EarlyStart | None:
    """Start the node of a folder if the client has yet to be loaded, which takes about as long."""
    if "tallystick._client" in sys.modules:
        return None
    from tallystick._connection.folder.early_start import start_early

    return start_early(folder)


def _addresses_of(endpoints: str | Path | Sequence[str] | None) -> list[str]:
    """Return each endpoint as `host:port`. Raises `Invalid` if one is not an address."""
    from tallystick._connection.endpoint import DEFAULT_ENDPOINTS, parse_address

    given = DEFAULT_ENDPOINTS if endpoints is None else endpoints
    texts = str(given).split(",") if isinstance(given, str | Path) else given
    return [parse_address(text) for text in texts if text.strip()]
