"""What the history needs from an agent. `Agent` uses this package, so the package does not import it."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from datetime import datetime
from typing import Protocol, Self, TypeAlias

from tallystick._model.log import Appended, Checkpoint, Consistency, DecidedMutation, Mutation, Snapshot, StateDigest

Point: TypeAlias = "int | str | datetime | None"
"""A point of a log: a seq, the name of a checkpoint, a time, or None for the head."""


class AgentLike(Protocol):
    """An `Agent`, which documents these methods."""

    @property
    def namespace(self) -> str: ...
    @property
    def name(self) -> str: ...
    @property
    def branch(self) -> str: ...
    def on_branch(self, branch: str) -> Self: ...
    def upcast(self, snapshot: Snapshot) -> Snapshot: ...
    async def check_versions(self, *snapshots: Snapshot, timeout_s: float | None = ...) -> None: ...
    async def read(
        self,
        *,
        checkpoint: str | None = ...,
        seq: int | None = ...,
        time: datetime | None = ...,
        tail: int = ...,
        consistency: Consistency | None = ...,
        timeout_s: float | None = ...,
    ) -> Snapshot: ...
    async def rehydrate(
        self,
        *,
        seq: int | None = ...,
        tail: int = ...,
        consistency: Consistency | None = ...,
        timeout_s: float | None = ...,
    ) -> Snapshot: ...
    async def state_digest(
        self,
        *,
        checkpoint: str | None = ...,
        time: datetime | None = ...,
        seq: int | None = ...,
        consistency: Consistency | None = ...,
        timeout_s: float | None = ...,
    ) -> StateDigest: ...
    def log(
        self,
        *,
        after_seq: int = ...,
        limit: int | None = ...,
        raw: bool = ...,
        consistency: Consistency | None = ...,
        timeout_s: float | None = ...,
    ) -> AsyncGenerator[DecidedMutation]: ...
    def checkpoints(self, *, timeout_s: float | None = ...) -> AsyncGenerator[Checkpoint]: ...
    async def append_many(
        self,
        mutations: Sequence[Mutation],
        *,
        expected_seq: int | None = ...,
        idempotency_key: str | None = ...,
        timeout_s: float | None = ...,
    ) -> Appended: ...
