"""`TallystickStore`: LangGraph's store for data that threads share, such as the memories of a user."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import re
import threading
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date, time
from enum import Enum
from typing import Any, Final
from uuid import UUID

from langgraph.store.base import (
    BaseStore,
    GetOp,
    IndexConfig,
    InvalidNamespaceError,
    ListNamespacesOp,
    Op,
    PutOp,
    Result,
    SearchOp,
    TTLConfig,
    ensure_embeddings,
    get_text_at_path,
)

from tallystick._client import Client
from tallystick._model.secret import Secret
from tallystick._warnings import WarningCode, warn, with_code
from tallystick.errors import Invalid, Reason, TallystickError
from tallystick.integrations._stores.connection import Connected, Connection, Done, Store
from tallystick.integrations.langgraph.store import writes
from tallystick.integrations.langgraph.store.listings import CACHE_BYTES, Listings
from tallystick.integrations.langgraph.store.reads import Reader
from tallystick.integrations.langgraph.store.records import PREFIX_CHARS, Vectors
from tallystick.integrations.langgraph.store.writes import Put

READS_AT_ONCE: Final = 16
"""Reads of one batch that run at a time."""
SWEEP_MINUTES: Final = 5.0
"""The default time between sweeps."""

type Times = Mapping[tuple[tuple[str, ...], str], tuple[int, int]]
"""When items that are moved from another store were created and updated, by their namespace and key."""

_PREFIX: Final = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._:/@-]{{0,{PREFIX_CHARS - 1}}}")
_NO_QUERY: Final = (
    "this TallystickStore has no vector index, so `query` is ignored: the results are those of the namespace and "
    "`filter`, the last written first, without a score. To search by meaning, create the store with `index=`"
)
_log: Final = logging.getLogger("tallystick")

_PLAIN: Final = frozenset({str, bytes, int, float, bool, type(None)})


class TallystickStore(Connected, BaseStore):
    """A LangGraph store in Tallystick, for async and blocking calls. It needs no `setup`.

    With `index`, a search with a `query` ranks the items by their meaning. Expired items are never returned;
    `sweep_ttl` deletes them. Times are those of the calling machine.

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
        index: LangGraph's `embed`, `dims` and `fields`. Without it, `query` is ignored with a warning.
        cache_bytes: the size of the items that are kept in memory, so that a search transfers only those that have
            changed. The results are the same with any size.

    Raises:
        Invalid: the prefix or an address is not valid.
        ValueError: the index is not valid.
        ImportError: there is an index, and NumPy is not installed.
    """

    supports_ttl = True

    def __init__(
        self,
        store: Store = None,
        *,
        namespace: str | None = None,
        prefix: str = "langgraph-store/",
        ttl: TTLConfig | None = None,
        index: IndexConfig | None = None,
        cache_bytes: int = CACHE_BYTES,
    ) -> None:
        if _PREFIX.fullmatch(prefix) is None:
            raise Invalid(
                f"a prefix has 1 to {PREFIX_CHARS} letters, digits and ._:/@-, and begins with a letter or digit",
                reason=Reason.INVALID_NAME,
                metadata={"field": "prefix"},
            )
        self.ttl_config = ttl
        self.index_config = index
        self._index = _Index(index) if index else None
        self.embeddings = None if self._index is None else self._index.embeddings
        self._prefix = prefix
        self._listings = Listings(prefix, max(cache_bytes, 0))
        self._connection = Connection(store, namespace=namespace, prefix=prefix)
        self._sweeper = _Sweeper()

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        """Run operations, and return their results in order.

        All reads see the items as they were before the writes. Writes to at most 100 items are atomic.

        Raises:
            ValueError: an operation or a result of `embed` is not valid; nothing was written.
            Invalid: a value cannot be converted to JSON, or stored vectors have other dimensions than a query; nothing
                was written.
            Unavailable, Undecided: the store was not reached; after `Undecided` the writes may have happened.
        """
        return self._batch(self._checked(ops), {})

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        """Do the same as `batch`."""
        return await self._abatch(self._checked(ops), {})

    def sweep_ttl(self) -> int:
        """Delete the expired items, and return their number. Several programs may sweep at once."""
        return self._connection.run(lambda client: writes.sweep(client, self._prefix))

    async def asweep_ttl(self) -> int:
        """Do the same as `sweep_ttl`."""
        return await self._connection.call(lambda client: writes.sweep(client, self._prefix))

    def start_ttl_sweeper(self, sweep_interval_minutes: float | None = None) -> Done:
        """Sweep on a thread, until `stop_ttl_sweeper` or until the store is closed. Does nothing if one runs.

        A sweep that fails is logged, and repeated after the interval. The result may be awaited, or ignored.

        Args:
            sweep_interval_minutes: None: that of `ttl`, or 5.

        Raises:
            ValueError: the interval is negative or too long.
        """
        minutes = sweep_interval_minutes or (self.ttl_config or {}).get("sweep_interval_minutes") or SWEEP_MINUTES
        if not 0 < minutes * 60 <= threading.TIMEOUT_MAX:
            raise ValueError(f"sweep_interval_minutes must be a positive time, not {minutes}")
        self._sweeper.start(self, minutes * 60)
        return Done()

    def stop_ttl_sweeper(self, timeout: float | None = None) -> bool:
        """Stop the thread, and return whether it has ended within `timeout` seconds. A running sweep is finished."""
        return self._sweeper.stop(timeout)

    def _checked(self, ops: Iterable[Op]) -> list[Op]:
        """Check all operations before any runs, and convert their values. The errors are those of LangGraph."""
        checked = [checked_op(op) for op in ops]
        if self._index is None and any(isinstance(op, SearchOp) and op.query for op in checked):
            warnings.warn(with_code(_NO_QUERY, WarningCode.QUERY_IGNORED), stacklevel=4)
        return checked

    def _batch(self, ops: Sequence[Op], times: Times) -> list[Result]:
        embedded = _Embedded() if self._index is None else self._index.embed(ops)
        return self._connection.run(lambda client: self._run(client, ops, embedded, times))

    async def _abatch(self, ops: Sequence[Op], times: Times) -> list[Result]:
        embedded = _Embedded() if self._index is None else await self._index.aembed(ops)
        return await self._connection.call(lambda client: self._run(client, ops, embedded, times))

    async def _run(self, client: Client, ops: Sequence[Op], embedded: _Embedded, times: Times) -> list[Result]:
        reader = Reader(client, self._listings, embedded.queries)
        results: list[Result] = [None] * len(ops)
        reads = [(index, op) for index, op in enumerate(ops) if not isinstance(op, PutOp)]
        for start in range(0, len(reads), READS_AT_ONCE):
            part = reads[start : start + READS_AT_ONCE]
            answers = await asyncio.gather(*(_read(reader, op) for _, op in part), return_exceptions=True)
            for (index, _), answer in zip(part, answers, strict=True):
                if isinstance(answer, BaseException):
                    raise answer
                results[index] = answer
        await writes.refresh(client, list(reader.to_refresh.values()))
        by_id = {(tuple(op.namespace), op.key): op for op in ops if isinstance(op, PutOp)}
        puts = [Put(op, embedded.items.get(id_, Vectors()), times.get(id_)) for id_, op in by_id.items()]
        await writes.write(client, self._prefix, puts)
        return results

    def close(self) -> Done:
        """Stop the sweeper, and close the connections. A client that was passed in stays open."""
        self._sweeper.stop(0)  # without waiting: a sweep may need the caller's event loop
        self._listings.clear()
        return super().close()

    async def aclose(self) -> None:
        """Do the same as `close`."""
        self._sweeper.stop(0)
        self._listings.clear()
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
                warn(
                    _log,
                    "a sweep of expired items failed, and is repeated in %g s: %s",
                    interval_s,
                    error,
                    code=WarningCode.MAINTENANCE_FAILED,
                )


async def _read(reader: Reader, op: GetOp | SearchOp | ListNamespacesOp) -> Result:
    if isinstance(op, GetOp):
        return await reader.get(op)
    if isinstance(op, SearchOp):
        return await reader.search(op)
    return await reader.namespaces(op)


def checked_op(op: Op) -> Op:
    """Check an operation, and return it with JSON as its value or filter."""
    if isinstance(op, GetOp | PutOp):
        _check_item(op)
    elif isinstance(op, SearchOp | ListNamespacesOp):
        _check_listing(op)
    else:
        raise ValueError(f"Unknown operation type: {type(op)}")  # noqa: TRY004
    if isinstance(op, PutOp):
        return op._replace(value=as_json(op.value))
    return op._replace(filter=as_json(op.filter)) if isinstance(op, SearchOp) else op


def _check_item(op: GetOp | PutOp) -> None:
    _check_labels(op.namespace)
    key: object = op.key
    if not isinstance(key, str):
        raise ValueError(f"a key must be a string, not {type(key).__name__}")  # noqa: TRY004
    if isinstance(op, PutOp):
        value: object = op.value
        if value is not None and not isinstance(value, Mapping):
            raise ValueError(f"a value must be a dict, not {type(value).__name__}")
        if op.ttl is not None and not abs(op.ttl) <= writes.TTL_MAX_MINUTES:
            raise ValueError(f"a ttl has at most {writes.TTL_MAX_MINUTES} minutes, not {op.ttl}; None has no end")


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


# The `index` of a store: which texts of a batch are embedded. The model runs in the caller's thread or event loop.


@dataclass(frozen=True, slots=True)
class _Embedded:
    """The vectors of a batch: of its queries by their text, and of its items by their namespace and key."""

    queries: Mapping[str, Vectors] = field(default_factory=dict)
    items: Mapping[tuple[tuple[str, ...], str], Vectors] = field(default_factory=dict)


class _Index:
    """Embeds queries and the fields of items.

    Raises:
        ImportError: NumPy is not installed.
        ValueError: the configuration is not valid.
    """

    def __init__(self, config: IndexConfig) -> None:
        try:
            from tallystick.integrations.langgraph.store.ranking import to_vectors
        except ModuleNotFoundError as error:
            raise ImportError("TallystickStore(index=...) needs NumPy: pip install numpy", name="numpy") from error
        options: Mapping[str, Any] = config
        if (distance := options.get("distance_type", "cosine")) != "cosine":
            raise ValueError(f"TallystickStore ranks by cosine similarity, and has no distance_type {distance!r}")
        self.embeddings = ensure_embeddings(options.get("embed"))
        self._to_vectors = to_vectors
        self._dims: int | None = options.get("dims")
        self._fields = _listed(options.get("fields") or options.get("text_fields") or "$")  # SQLite's store has both

    def embed(self, ops: Sequence[Op]) -> _Embedded:
        """Embed the texts of a batch, each once.

        Raises:
            ValueError: the model's results do not fit the texts or `dims`.
        """
        queries, by_item = _queries(ops), self._texts(ops)
        texts = _distinct(by_item.values())
        of_texts = self.embeddings.embed_documents(texts) if texts else []
        return self._assigned({each: self.embeddings.embed_query(each) for each in queries}, by_item, of_texts)

    async def aembed(self, ops: Sequence[Op]) -> _Embedded:
        """Do the same as `embed`."""
        queries, by_item = _queries(ops), self._texts(ops)
        texts = _distinct(by_item.values())
        of_texts = await self.embeddings.aembed_documents(texts) if texts else []
        of_queries = await asyncio.gather(*map(self.embeddings.aembed_query, queries))
        return self._assigned(dict(zip(queries, of_queries, strict=True)), by_item, of_texts)

    def _texts(self, ops: Sequence[Op]) -> dict[tuple[tuple[str, ...], str], list[str]]:
        last = {(tuple(op.namespace), op.key): op for op in ops if isinstance(op, PutOp)}
        found = {}
        for item, op in last.items():
            if op.value is not None and op.index is not False:
                value = _without_bytes(op.value)
                paths = self._fields if op.index is None else _listed(op.index)
                found[item] = _distinct(get_text_at_path(value, path) for path in paths)
        return found

    def _assigned(
        self,
        queries: Mapping[str, Sequence[float]],
        by_item: Mapping[tuple[tuple[str, ...], str], list[str]],
        of_texts: Sequence[Sequence[float]],
    ) -> _Embedded:
        texts = _distinct(by_item.values())
        if len(of_texts) != len(texts):
            raise ValueError(f"`embed` returned {len(of_texts)} vectors for {len(texts)} texts")
        by_text = dict(zip(texts, of_texts, strict=True))
        return _Embedded(
            {query: self._to_vectors([numbers], self._dims) for query, numbers in queries.items()},
            {item: self._to_vectors([by_text[t] for t in own], self._dims) for item, own in by_item.items() if own},
        )


def _queries(ops: Sequence[Op]) -> list[str]:
    return list(dict.fromkeys(op.query for op in ops if isinstance(op, SearchOp) and op.query))


def _distinct(groups: Iterable[Iterable[str]]) -> list[str]:
    return list(dict.fromkeys(text for group in groups for text in group))


def _listed(paths: str | Iterable[str]) -> list[str]:
    return [paths] if isinstance(paths, str) else list(paths)


def _without_bytes(value: Any) -> Any:
    """Bytes have no text, and LangGraph's function for the text of a field would fail at them."""
    if isinstance(value, Mapping):
        return {key: _without_bytes(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_without_bytes(each) for each in value]
    return None if isinstance(value, bytes) else value


# Convert the values of items to JSON, as LangGraph's SQLite and Postgres stores do.


def as_json(value: Any) -> Any:
    """Return a copy with text for dates, times and UUIDs, values for enums, and dicts for dataclasses.

    Any other object stays in it, and is refused when it is stored.

    Raises:
        Invalid: `TOO_DEEP`, the value contains itself.
    """
    try:
        return _to_json(value)
    except RecursionError:
        raise Invalid("the value contains itself, or is nested too deeply for Python", reason=Reason.TOO_DEEP) from None


def _to_json(value: Any) -> Any:
    if type(value) in _PLAIN:
        return value
    if isinstance(value, Mapping):
        return dict(zip(value, map(_to_json, value.values()), strict=True))
    if isinstance(value, list | tuple):
        return list(map(_to_json, value))
    if isinstance(value, Enum):
        return _to_json(value.value)
    if isinstance(value, date | time | UUID):
        return str(value) if isinstance(value, UUID) else value.isoformat()
    if dataclasses.is_dataclass(value) and not isinstance(value, type | Secret):
        names = [each.name for each in dataclasses.fields(value) if not each.name.startswith("_")]
        return {name: _to_json(getattr(value, name)) for name in names}
    return value
