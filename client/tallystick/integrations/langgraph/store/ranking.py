"""Rank items exactly, by the cosine similarity of their vectors to a query. Only this module needs NumPy."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from tallystick.errors import Invalid
from tallystick.integrations.langgraph.store.records import Record, Vectors

_NUMBER: Final = np.dtype("<f4")


def to_vectors(embeddings: Sequence[Sequence[float]], dims: int | None) -> Vectors:
    """Convert the results of an embedding model. They are scaled to length 1, so that a product is their cosine.

    Raises:
        ValueError: they do not have `dims` finite numbers each.
    """
    lengths = {len(each) for each in embeddings}
    if len(lengths) > 1 or 0 in lengths or (dims is not None and lengths != {dims}):
        raise ValueError(f"the index has dims={dims}, but `embed` returned vectors of {sorted(lengths)} numbers")
    rows = np.array(embeddings, dtype=np.float64)
    norms = np.linalg.norm(rows, axis=1, keepdims=True)
    if not np.isfinite(norms).all():
        raise ValueError("`embed` returned a vector with NaN or an infinity, which cannot be compared")
    return Vectors(rows.shape[1], (rows / np.where(norms == 0, 1, norms)).astype(_NUMBER).tobytes())


class Matrix:
    """The vectors of some items, one in each row."""

    def __init__(self, records: Sequence[Record]) -> None:
        self._indexed = [each for each in records if each.vectors.data]
        self._others = [each for each in records if not each.vectors.data]
        self._dims = {each.vectors.dims for each in self._indexed}
        self._numbers = np.frombuffer(b"".join([each.vectors.data for each in self._indexed]), _NUMBER)
        counts = [len(each.vectors.data) // (each.vectors.dims * _NUMBER.itemsize) for each in self._indexed]
        self._starts = np.cumsum([0, *counts[:-1]])

    def ranked(self, query: Vectors) -> Iterator[tuple[float | None, Record]]:
        """Yield the items with the score of their best vector, highest first, and then those that have no vector.

        Raises:
            Invalid: the vectors of an item have another length than that of the query.
        """
        if other := self._dims - {query.dims}:
            raise Invalid(
                f"the query has {query.dims} dimensions, but items below this namespace have vectors of {min(other)}: "
                "use the embedding model that they were written with, or put them again",
                metadata={"field": "index"},
            )
        if self._indexed:
            # Unlike a matrix product, this starts no threads, and gives equal rows exactly equal scores.
            products = np.einsum("ij,j->i", self._numbers.reshape(-1, query.dims), np.frombuffer(query.data, _NUMBER))
            scores = np.maximum.reduceat(products, self._starts)
            for position in np.argsort(-scores, kind="stable"):
                yield float(scores[position]), self._indexed[position]
        for record in self._others:
            yield None, record
