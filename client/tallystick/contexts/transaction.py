"""The context manager of `Context.transaction`."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from types import TracebackType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tallystick.contexts.context import Context
    from tallystick.contexts.views.views import Views


class Transaction:
    """One edit. Created by `Context.transaction`; used once.

    `with` ends at once, and the edit is sent in the background. `async with` also waits until the edit is in the local
    store, if there is one.

    While an `async with` block waits, other tasks may edit the context too. Their edits are not part of the
    transaction, and stay if it fails. They are sent when it ends, and updates of other replicas are held back until
    then. A task that is started inside the block belongs to it.
    """

    def __init__(self, context: Context, views: Views, inner: AbstractContextManager[None]) -> None:
        self._context, self._views = context, views
        self._inner = inner

    def __enter__(self) -> None:
        self._inner.__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._views.reverting() if kind else nullcontext():
            self._inner.__exit__(kind, error, trace)

    async def __aenter__(self) -> None:
        self._inner.__enter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.__exit__(kind, error, trace)
        if kind is None:
            await self._context.flush(ack="disk")
