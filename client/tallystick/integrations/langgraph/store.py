"""`TallystickStore`: LangGraph's store for data that threads share, such as the memories of a user."""

from __future__ import annotations

import asyncio
import logging
import re
import threading
import warnings
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from langgraph.store.base import (
    BaseStore,
    GetOp,
    InvalidNamespaceError,
    ListNamespacesOp,
    Op,
    PutOp,
    Result,
    SearchOp,
    TTLConfig,
)

from tallystick._client import Client
from tallystick.errors import Invalid, Reason, TallystickError
from tallystick.integrations._connection import Connected, Connection, Store
from tallystick.integrations.langgraph import store_writes
from tallystick.integrations.langgraph.store_reads import Reader
from tallystick.integrations.langgraph.store_records import PREFIX_CHARS

READS_AT_ONCE: Final = 16
"""Reads of one batch that run at a time."""
SWEEP_MINUTES: Final = 5.0
"""The default time between sweeps."""

_PREFIX: Final = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._:/@-]{{0,{PREFIX_CHARS - 1}}}")
_NO_QUERY: Final = (
    "TallystickStore has no vector index, so `query` is ignored: the results are those of the namespace and `filter`, "
    "the last written first, without a score"
)
_log: Final = logging.getLogger("tallystick")


class TallystickStore(Connected, BaseStore):
    """A LangGraph store in Tallystick, for async and blocking calls. It needs no `setup`.

    It is not a vector store: `index` is ignored, and `query` is ignored with a warning. Expired items are never
    returned; `sweep_ttl` deletes them. Times are those of the calling machine.

    Example:
        store = TallystickStore("./agents", ttl={"default_ttl": 60 * 24})
        store.put(("users", "u1"), "drink", {"name": "tea", "cups": 3})
        store.search(("users",), filter={"cups": {"$gt": 2}})
        graph = builder.compile(store=store)

    Args:
        store: a folder, addresses, or a client.
        namespace: Tallystick's namespace, which has nothing to do with those of items.
        prefix: begins the names of the store's agents; at most 100 characters.
        ttl: `default_ttl` and `sweep_interval_minutes` in minutes, and `refresh_on_read`.

    Raises:
        Invalid: the prefix or an address is not valid.
    """

    supports_ttl = True

    def __init__(
        self,
        store: Store = None,
        *,
        namespace: str | None = None,
        prefix: str = "langgraph-store/",
        ttl: TTLConfig | None = None,
    ) -> None:
        if _PREFIX.fullmatch(prefix) is None:
            raise Invalid(
                f"a prefix has 1 to {PREFIX_CHARS} letters, digits and ._:/@-, and begins with a letter or digit",
                reason=Reason.INVALID_NAME,
                metadata={"field": "prefix"},
            )
        self.ttl_config = ttl
        self._prefix = prefix
        self._connection = Connection(store, namespace=namespace)
        self._sweeper = _Sweeper()

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        """Run operations, and return their results in order.

        All reads see the items as they were before the writes. Writes to at most 100 items are atomic.

        Raises:
            ValueError: an operation is not valid; nothing was written.
            Invalid: a value is not JSON or bytes; nothing was written.
            Unavailable, Undecided: the store was not reached; after `Undecided` the writes may have happened.
        """
        checked = _checked(ops)
        return self._connection.run(lambda client: self._run(client, checked))

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        """Do the same as `batch`."""
        checked = _checked(ops)
        return await self._connection.call(lambda client: self._run(client, checked))

    def sweep_ttl(self) -> int:
        """Delete the expired items, and return their number. Several programs may sweep at once."""
        return self._connection.run(lambda client: store_writes.sweep(client, self._prefix))

    async def asweep_ttl(self) -> int:
        """Do the same as `sweep_ttl`."""
        return await self._connection.call(lambda client: store_writes.sweep(client, self._prefix))

    def start_ttl_sweeper(self, sweep_interval_minutes: float | None = None) -> None:
        """Sweep on a thread, until `stop_ttl_sweeper` or until the store is closed. Does nothing if one runs.

        A sweep that fails is logged, and repeated after the interval.

        Args:
            sweep_interval_minutes: None: that of `ttl`, or 5.

        Raises:
            ValueError: the interval is negative or too long.
        """
        minutes = sweep_interval_minutes or (self.ttl_config or {}).get("sweep_interval_minutes") or SWEEP_MINUTES
        if not 0 < minutes * 60 <= threading.TIMEOUT_MAX:
            raise ValueError(f"sweep_interval_minutes must be a positive time, not {minutes}")
        self._sweeper.start(self, minutes * 60)

    def stop_ttl_sweeper(self, timeout: float | None = None) -> bool:
        """Stop the thread, and return whether it has ended within `timeout` seconds. A running sweep is finished."""
        return self._sweeper.stop(timeout)

    async def _run(self, client: Client, ops: Sequence[Op]) -> list[Result]:
        reader = Reader(client, self._prefix)
        results: list[Result] = [None] * len(ops)
        reads = [(index, op) for index, op in enumerate(ops) if not isinstance(op, PutOp)]
        for start in range(0, len(reads), READS_AT_ONCE):
            part = reads[start : start + READS_AT_ONCE]
            answers = await asyncio.gather(*(_read(reader, op) for _, op in part), return_exceptions=True)
            for (index, _), answer in zip(part, answers, strict=True):
                if isinstance(answer, BaseException):
                    raise answer
                results[index] = answer
        await store_writes.refresh(client, list(reader.to_refresh.values()))
        await store_writes.write(client, self._prefix, (op for op in ops if isinstance(op, PutOp)))
        return results

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    def close(self) -> None:
        """Stop the sweeper, and close the connections. A client that was passed in stays open."""
        self._sweeper.stop(0)  # without waiting: a sweep may need the caller's event loop
        super().close()

    async def aclose(self) -> None:
        """Do the same as `close`."""
        self._sweeper.stop(0)
        await super().aclose()


class _Sweeper:
    """At most one thread that sweeps."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._stopped = threading.Event()

    def start(self, store: TallystickStore, interval_s: float) -> None:
        with self._lock:
            if self._thread is not None and self._thread.is_alive() and not self._stopped.is_set():
                return
            self._stopped = threading.Event()
            arguments = (store, interval_s, self._stopped)
            self._thread = threading.Thread(target=_sweep_until, args=arguments, name="tallystick-sweeper", daemon=True)
            self._thread.start()

    def stop(self, timeout_s: float | None) -> bool:
        with self._lock:
            self._stopped.set()
            thread = self._thread
        if thread is not None:
            thread.join(timeout_s)
        return thread is None or not thread.is_alive()


def _sweep_until(store: TallystickStore, interval_s: float, stopped: threading.Event) -> None:
    while not stopped.wait(interval_s):
        try:
            store.sweep_ttl()
        except TallystickError as error:
            if not stopped.is_set():
                _log.warning("a sweep of expired items failed, and is repeated in %g s: %s", interval_s, error)


async def _read(reader: Reader, op: GetOp | SearchOp | ListNamespacesOp) -> Result:
    if isinstance(op, GetOp):
        return await reader.get(op)
    if isinstance(op, SearchOp):
        return await reader.search(op)
    return await reader.namespaces(op)


def _checked(ops: Iterable[Op]) -> list[Op]:
    """Check all operations before any runs. The errors are those of LangGraph's stores."""
    checked = list(ops)
    for op in checked:
        if isinstance(op, GetOp | PutOp):
            _check_item(op)
        elif isinstance(op, SearchOp | ListNamespacesOp):
            _check_listing(op)
        else:
            raise ValueError(f"Unknown operation type: {type(op)}")  # noqa: TRY004
    if any(isinstance(op, SearchOp) and op.query for op in checked):
        warnings.warn(_NO_QUERY, stacklevel=4)
    return checked


def _check_item(op: GetOp | PutOp) -> None:
    _check_labels(op.namespace)
    key: object = op.key
    if not isinstance(key, str):
        raise ValueError(f"a key must be a string, not {type(key).__name__}")  # noqa: TRY004
    if isinstance(op, PutOp):
        value: object = op.value
        if value is not None and not isinstance(value, Mapping):
            raise ValueError(f"a value must be a dict, not {type(value).__name__}")
        if op.ttl is not None and not abs(op.ttl) <= store_writes.TTL_MAX_MINUTES:
            raise ValueError(f"a ttl has at most {store_writes.TTL_MAX_MINUTES} minutes, not {op.ttl}; None has no end")


def _check_listing(op: SearchOp | ListNamespacesOp) -> None:
    if min(op.limit, op.offset) < 0:
        raise ValueError(f"limit and offset must be at least 0, not {op.limit} and {op.offset}")
    if isinstance(op, SearchOp):
        _check_labels(op.namespace_prefix)
        return
    if op.max_depth is not None and op.max_depth < 0:
        raise ValueError(f"max_depth must be at least 0, not {op.max_depth}")
    for condition in op.match_conditions or ():
        _check_labels(condition.path)
        if condition.match_type not in ("prefix", "suffix"):
            raise ValueError(f"Unsupported match type: {condition.match_type}")


def _check_labels(namespace: Sequence[object]) -> None:
    # A string would be taken for one label per character.
    if isinstance(namespace, str) or not all(isinstance(label, str) for label in namespace):
        raise InvalidNamespaceError('a namespace is a tuple of strings, such as ("users",)')
