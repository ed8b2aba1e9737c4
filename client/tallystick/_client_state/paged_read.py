"""The calls of one read, which may have several pages."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Protocol

from tallystick._client_state.calls import ClientCalls
from tallystick._connection.calls import Answer, Method
from tallystick._model.log import Consistency
from tallystick.v1 import common_pb2


class _Request(Protocol):
    @property
    def options(self) -> common_pb2.ReadOptions: ...


class PagedRead:
    """Sends requests with one consistency. `timeout_s` limits each of them."""

    def __init__(self, calls: ClientCalls, consistency: Consistency, timeout_s: float | None) -> None:
        self.calls = calls
        self.consistency = consistency
        self._timeout_s = timeout_s

    def send[RequestT: _Request, AnswerT: Answer](
        self, method: Method[RequestT, AnswerT], request: RequestT
    ) -> Awaitable[AnswerT]:
        """Send a request with the client's present session. Raises as `Calls.read`."""
        request.options.CopyFrom(self.calls.session.read_options(self.consistency))
        return self.calls.read(method, request, consistency=self.consistency, timeout_s=self._timeout_s)
