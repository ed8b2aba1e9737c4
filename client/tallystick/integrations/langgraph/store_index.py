"""The `index` of a store: which texts of a batch are embedded. The model runs in the caller's thread or event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from langgraph.store.base import IndexConfig, Op, PutOp, SearchOp, ensure_embeddings, get_text_at_path

from tallystick.integrations.langgraph.store_records import Vectors


@dataclass(frozen=True, slots=True)
class Embedded:
    """The vectors of a batch: of its queries by their text, and of its items by their namespace and key."""

    queries: Mapping[str, Vectors] = field(default_factory=dict)
    items: Mapping[tuple[tuple[str, ...], str], Vectors] = field(default_factory=dict)


class Index:
    """Embeds queries and the fields of items.

    Raises:
        ImportError: NumPy is not installed.
        ValueError: the configuration is not valid.
    """

    def __init__(self, config: IndexConfig) -> None:
        try:
            from tallystick.integrations.langgraph.store_ranking import to_vectors
        except ModuleNotFoundError as error:
            raise ImportError("TallystickStore(index=...) needs NumPy: pip install numpy", name="numpy") from error
        options: Mapping[str, Any] = config
        if (distance := options.get("distance_type", "cosine")) != "cosine":
            raise ValueError(f"TallystickStore ranks by cosine similarity, and has no distance_type {distance!r}")
        self.embeddings = ensure_embeddings(options.get("embed"))
        self._to_vectors = to_vectors
        self._dims: int | None = options.get("dims")
        self._fields = _listed(options.get("fields") or options.get("text_fields") or "$")  # SQLite's store has both

    def embed(self, ops: Sequence[Op]) -> Embedded:
        """Embed the texts of a batch, each once.

        Raises:
            ValueError: the model's results do not fit the texts or `dims`.
        """
        queries, by_item = _queries(ops), self._texts(ops)
        texts = _distinct(by_item.values())
        of_texts = self.embeddings.embed_documents(texts) if texts else []
        return self._assigned({each: self.embeddings.embed_query(each) for each in queries}, by_item, of_texts)

    async def aembed(self, ops: Sequence[Op]) -> Embedded:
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
    ) -> Embedded:
        texts = _distinct(by_item.values())
        if len(of_texts) != len(texts):
            raise ValueError(f"`embed` returned {len(of_texts)} vectors for {len(texts)} texts")
        by_text = dict(zip(texts, of_texts, strict=True))
        return Embedded(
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
