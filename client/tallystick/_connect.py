"""The function `connect`. It imports little, so that the node of a folder starts while the client is being loaded."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

from tallystick._encryption.store_keys import has_store_keys
from tallystick._folder.files import folder_from
from tallystick._model.consistency import Consistency

if TYPE_CHECKING:
    from tallystick._client import Client
    from tallystick._folder.early_start import EarlyStart
    from tallystick._rpc.tls import TLS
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
) -> Client:
    """Create a client of one namespace. It connects with its first call.

    Example:
        client = tallystick.connect("./agents")  # a store in this folder; no server is needed

    Args:
        endpoints: a folder of this machine, as a `Path` or as text that begins with `/`, `./`, `../` or `~/`; or
            addresses `host:port`, in a list or separated by commas; one is enough to find the leader. None: those of
            the variable `TALLYSTICK_ENDPOINTS`, or else of `tallystick dev`, as for the command line.
        namespace: the namespace of the agents and contexts. None: "default"; without `endpoints`, that of the variable
            `TALLYSTICK_NAMESPACE`, if it is set.
        tls: the certificates; None: plaintext connections.
        token: a token or JWT as text, the `Path` of a file with one, or a function that returns one. Needs `tls`, and
            implies `pinned`. A file is read again when it changes; a function, on a thread, when its token is refused.
        consistency: the default consistency of reads.
        timeout_s: the default time limit of a call, retries included.
        actor: the name of the writer, stored with each mutation.
        data_folder: the folder for local copies of contexts; None: in memory.
        pinned: use only these endpoints, not the ones that nodes report; for inspecting a single node.
        schemas: upcasters, and the schema versions that this program supports without one (`tallystick.schemas`).
        observe: record in each mutation which logs and contexts this client has read. `"task"`: those that the current
            task has read, or the current thread with `tallystick.sync`, for requests that share a client.
        tracing: give calls within an OpenTelemetry span their own spans, which nodes continue. Needs the extra `otel`.
        store_key: encrypts outboxes, local copies of contexts and a store in a folder: 32 bytes, also in Base64 or hex.
            Plain ones are converted when they are opened. None: that of `TALLYSTICK_STORE_KEY`, if set; "plain": none.
        store_old_key: stores that have this key get `store_key` instead. None: that of `TALLYSTICK_STORE_OLD_KEY`.
        secrets: the sources for `Client.secrets` (`tallystick.secrets`). Resolved values are stored as references.
        redact: store Tallystick tokens, PEM private keys and AWS key ids as `{"$redacted": "<kind>"}`.
        previews: store the arguments of each step of a run in short, without secrets, for people (`Step.preview`).

    Raises:
        Invalid: an endpoint is not a valid address, the timeout is not above 0, or the upcasters have a gap.
    """
    if endpoints is None:
        endpoints = os.environ.get("TALLYSTICK_ENDPOINTS") or None
        namespace = namespace or os.environ.get("TALLYSTICK_NAMESPACE")
    folder = None if endpoints is None else folder_from(endpoints)
    early = None if folder is None or has_store_keys(store_key, store_old_key) else _start_early(folder)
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
        early=early,
    )


def _start_early(folder: Path) -> EarlyStart | None:
    """Start the node of a folder if the client has yet to be loaded, which takes about as long."""
    if "tallystick._client" in sys.modules:
        return None
    from tallystick._folder.early_start import start_early

    return start_early(folder)


def _addresses_of(endpoints: str | Path | Sequence[str] | None) -> list[str]:
    """Return each endpoint as `host:port`. Raises `Invalid` if one is not an address."""
    from tallystick._rpc.endpoint import DEFAULT_ENDPOINTS, parse_address

    given = DEFAULT_ENDPOINTS if endpoints is None else endpoints
    texts = str(given).split(",") if isinstance(given, str | Path) else given
    return [parse_address(text) for text in texts if text.strip()]
