"""Runs the calls that arrive over call streams, alone or in groups, and limits how many calls a node serves at once.

A call runs in a task of its own, so that a slow one does not delay others. The exception are methods with a `Together`:
their calls that arrive in one pass of the event loop, from all connections, are handled as a group. Writes become one
proposal, and reads of newest states wait once for a confirmation from the leader. So a call costs about the same
whether one client makes many calls or many clients make one each.

Streams that wait can share the connection too. Their client asks for each message, so a slow reader delays no other.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Hashable, Mapping
from functools import partial
from typing import Any, Final, NoReturn, cast

import grpc
from google.protobuf.message import DecodeError
from msgspec import Struct, field

from tallystick.errors import Invalid, Overloaded, Reason, TallystickError, Unavailable
from tallystick.v1 import calls_pb2
from tallystick_node.api import limits
from tallystick_node.api.calls import (
    CallContext,
    Caller,
    Context,
    GroupedCall,
    Method,
    Together,
    abort,
    bug,
    status_of,
)

log = logging.getLogger(__name__)

_LOG_EVERY_S: Final = 60.0

_ALWAYS_SERVED: Final = ("/grpc.health.v1.Health/", "/tallystick.v1.ClusterService/", "/tallystick.v1.CallService/")
"""Health checks and calls about the node itself are never refused, so that a busy node does not seem to be down."""

_RENEWALS: Final = ("/tallystick.v1.LeaseService/RenewLease", "/tallystick.v1.LeaseService/RenewLeases")

_WORKFLOWS: Final = "/tallystick.v1.WorkflowService/"
_OF_WORKERS: Final = frozenset(
    f"{_WORKFLOWS}{name}" for name in ("WatchWork", "WatchInbox", "WatchPause", "WatchValue")
) | {"/tallystick.v1.PermitService/WatchPermit"}
_WAITS: Final = _OF_WORKERS | {f"{_WORKFLOWS}FollowRun"}
"""These don't count as calls, or those who wait for runs could keep out the worker that would end their wait."""
_SHAREABLE: Final = _WAITS | {"/tallystick.v1.StateService/Watch"}

type _Key = tuple[Callable[..., Any], Hashable]
"""`Together.handle` of a method, and the key of its requests."""


class Call(GroupedCall):
    """A decoded call, which is also its own context. `size_bytes` is the size of its request."""

    def __init__(self, client: CallDispatch, sent: calls_pb2.Call, method: Method, now_s: float) -> None:
        super().__init__(client.caller, now_s + sent.timeout_ms / 1000)
        data = sent.request
        self.client, self.id, self.path, self.method = client, sent.id, sent.method, method
        self.request, self.size_bytes = method.parse(data), len(data)

    def serve_alone(self) -> None:
        if not self.is_alone:
            self.is_alone = True
            self.client.leave_group(self)


class CallLimit(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]  # it is generic in the stubs alone
    """Counts and limits the calls of one server.

    A refused call gets a reason and a delay for its retry. gRPC's own limit gives neither, so it is set higher and
    applies only to extreme load. A gRPC stream counts while it is open. Of a call stream, each running call counts.
    The streams about workflows, and all shared ones, have places of their own.

    Attributes:
        clients: connections with running calls.
        refused: calls refused since the start.
    """

    def __init__(self, max_calls: int) -> None:
        self._max_calls = max_calls
        self._calls = 0
        self._streams = Counter[tuple[bool, bool]]()
        self.clients = 0
        self.refused = 0
        self._logged_s = -math.inf

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[grpc.RpcMethodHandler[Any, Any]]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> grpc.RpcMethodHandler[Any, Any]:
        """Count a call, or refuse it. The task that runs this also serves the call, so both end together."""
        handler = await continuation(handler_call_details)
        if handler is None or handler_call_details.method.startswith(_ALWAYS_SERVED):
            return handler
        task = cast("asyncio.Task[None]", asyncio.current_task())
        if handler_call_details.method in _WAITS:
            if (error := self.add_stream(handler_call_details.method, task, is_shared=False)) is None:
                return handler
            return grpc.unary_unary_rpc_method_handler(partial(self._refuse, error=error))
        if self.is_reached(handler_call_details.method):
            # The request is read before the refusal, because some clients report a reset stream as a cancelled call.
            if handler.request_streaming:
                return grpc.stream_stream_rpc_method_handler(self._refuse)
            return grpc.unary_unary_rpc_method_handler(self._refuse)
        self.add()
        task.add_done_callback(lambda _: self.remove())
        return handler

    def add_stream(self, method: str, task: asyncio.Task[None], *, is_shared: bool) -> Overloaded | None:
        """Count a stream until its task ends, or return the error that refuses it."""
        kind = (is_of_worker := method in _OF_WORKERS, is_shared)
        most = limits.SHARED_STREAMS if is_shared else limits.WORKER_STREAMS if is_of_worker else self._max_calls
        if self._streams[kind] < most:
            self._streams[kind] += 1
            task.add_done_callback(lambda _: self._streams.subtract((kind,)))
            return None
        if not any(kind):
            return self.refusal()
        self.refused += 1
        return Overloaded(f"this node already serves {most} waits, the maximum", advice="Wait for fewer runs at once.")

    def is_reached(self, method: str, in_flight: int | None = None) -> bool:
        """Return whether a call of this method must be refused.

        Args:
            in_flight: running calls of the same client, or None if unknown.
        """
        if self._calls < self._max_calls or method.startswith(_ALWAYS_SERVED):
            return False
        if method in _RENEWALS and self._calls < 3 * self._max_calls:  # A lost lease would repeat work, and add load.
            return False
        # A client is served up to its share even if others have used up the limit. So up to twice the limit can run.
        return in_flight is None or in_flight >= self._max_calls // max(1, self.clients)

    def add(self) -> None:
        """Count a call that starts."""
        self._calls += 1

    def remove(self) -> None:
        """Remove a call that has ended."""
        self._calls -= 1

    def refusal(self) -> Overloaded:
        """Count a refused call, and return its error. Clients retry silently, so refusals are logged once a minute."""
        self.refused += 1
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._logged_s + _LOG_EVERY_S:
            self._logged_s = now_s
            log.warning(
                "calls are refused, since max_concurrent_calls is reached; each open watch counts as a call",
                extra={"event": "calls_refused", "limit": self._max_calls, "refused": self.refused},
            )
        return Overloaded(
            f"this node already serves {self._max_calls} calls, the maximum (max_concurrent_calls)",
            advice="Make fewer calls at once, or raise that setting. Each open watch counts as a call.",
        )

    async def _refuse(self, _request: object, context: Context, error: Overloaded | None = None) -> NoReturn:
        await abort(context, error or self.refusal())


class Methods:
    """Methods that clients can call.

    Args:
        unary: unary methods by path.
        together: methods whose calls are handled in groups, by path.
        limit: limit of running calls on this node. Each call counts, also in a group.
        streams: methods that write a stream of responses, by path.
    """

    def __init__(
        self,
        unary: Mapping[str, Method],
        together: Mapping[str, Together],
        limit: CallLimit,
        streams: Mapping[str, Method] | None = None,
    ) -> None:
        self.unary = unary
        self.streams = {path: method for path, method in (streams or {}).items() if path in _SHAREABLE}
        self.starting = asyncio.Semaphore(limits.STREAMS_STARTED)
        self.limit = limit
        self.together = together
        self.groups = _CallGroups(limit)


class _SharedStream(CallContext):
    """The context of a stream on a connection that carries calls. `is_wanted`: its client waits for a message."""

    is_shared = True
    task: asyncio.Task[None]

    def __init__(self, caller: Caller, send: Callable[[Any], None]) -> None:
        super().__init__(caller, math.inf)
        self._send = send
        self.is_wanted = True
        self._asked: asyncio.Future[None] | None = None

    def resume(self) -> None:
        """Record that the client asks for the next message."""
        self.is_wanted = True
        if self._asked is not None and not self._asked.done():
            self._asked.set_result(None)

    async def take_turn(self) -> None:
        """Wait until the client has asked for a message, which the caller must then send."""
        while not self.is_wanted:
            self._asked = asyncio.get_running_loop().create_future()
            await self._asked
        self.is_wanted = False

    async def write(self, message: Any) -> None:
        """Send a message once the client has asked for it."""
        await self.take_turn()
        self._send(message)


class CallDispatch:
    """The calls of one connection.

    A call counts as running until its response is taken for sending, so a client that does not read its responses
    reaches the limit.

    Args:
        on_results: called when there are results to send, or the last call has ended.
    """

    def __init__(self, methods: Methods, caller: Caller, on_results: Callable[[], None]) -> None:
        self._methods = methods
        self._limit = methods.limit
        self.caller = caller
        self._on_results = on_results
        self._loop = asyncio.get_running_loop()
        self._groups = methods.groups
        self._in_flight: dict[int, asyncio.Task[None] | Callable[[], None] | None] = {}
        """Running calls by id: their task, the function with which they leave their group, or None while they wait."""
        self._streams: dict[int, _SharedStream] = {}
        self._small: deque[calls_pb2.CallResult | tuple[int, bytes]] = deque()
        """Results, or pairs of an id and its response, which cost less."""
        self._large: deque[tuple[int, memoryview]] = deque()
        self._is_closing = False

    @property
    def has_results(self) -> bool:
        """Whether there are results to send."""
        return bool(self._small or self._large)

    @property
    def is_idle(self) -> bool:
        """Whether all calls have ended and their results were sent."""
        return not (self._in_flight or self._small or self._large)

    @property
    def is_full(self) -> bool:
        """Whether the client must read results before more of its calls are accepted."""
        return len(self._small) + len(self._large) >= limits.MAX_RESULTS

    def close(self) -> None:
        """Refuse new calls."""
        self._is_closing = True

    def cancel(self) -> None:
        """End all calls without a response."""
        self._is_closing = True
        for call_id, running in list(self._in_flight.items()):
            self._end(call_id)
            if isinstance(running, asyncio.Task):
                running.cancel()
            elif running is not None:
                running()
        while self._streams:
            self._streams.popitem()[1].task.cancel()
        self._small.clear()
        self._large.clear()

    def start(self, message: calls_pb2.CallsRequest) -> None:
        """Start the calls of a message, and cancel those that the client no longer waits for."""
        for call_id in message.resumed:
            if call_id in self._streams:
                self._streams[call_id].resume()
            else:
                self.fail(call_id, Unavailable("the stream has ended"))
        for call_id in message.cancelled:
            self._cancel(call_id)
        now_s = self._loop.time()
        # The only call of an idle node doesn't wait for a group. Calls that follow in the same pass share its sync.
        is_lone = len(message.calls) == 1 and not self._limit.clients
        for sent in message.calls:
            call = self._admit(sent, now_s)
            if call is None:
                continue
            if sent.is_stream:
                self._open(call)
                continue
            if not self._in_flight:
                self._limit.clients += 1
            self._limit.add()
            self._in_flight[call.id] = None
            together = self._methods.together.get(call.path)
            if together is None or is_lone or sent.timeout_ms < limits.TOGETHER_FROM_S * 1000:
                self.run_alone(call)
            elif together.key is None:
                self._groups.add((together.handle, None), self, call)
            elif (key := together.key(call.request, self)) is None:
                self.run_alone(call)
            else:
                self._groups.add((together.handle, key), self, call)
        for call_id in message.cancelled:  # Only now, since the same message may have opened the stream.
            if call_id in self._streams:
                self._streams.pop(call_id).task.cancel()

    def next_message(self) -> calls_pb2.CallsResponse:
        """Return a message with small results, up to the limit, and a part of each large one."""
        message, size_bytes = calls_pb2.CallsResponse(), 0
        while self._small and size_bytes < limits.RESULTS_BYTES:
            result = self._small.popleft()
            if isinstance(result, tuple):
                call_id, response = result
                size_bytes += len(response)
                message.results.add(id=call_id, response=response)
            else:
                call_id = result.id
                size_bytes += len(result.status_details)
                message.results.append(result)
            self._end(call_id)
        for _ in range(len(self._large)):  # after the small ones and in parts, so that they do not delay them
            if size_bytes >= limits.RESULTS_BYTES:
                break
            call_id, left = self._large.popleft()
            more = len(left) > limits.PART_BYTES
            message.results.add(id=call_id, response=bytes(left[: limits.PART_BYTES]), more=more)
            size_bytes += min(len(left), limits.PART_BYTES)
            if more:
                self._large.append((call_id, left[limits.PART_BYTES :]))
            else:
                self._end(call_id)
        return message

    def _admit(self, call: calls_pb2.Call, now_s: float) -> Call | None:
        """Decode a call, or refuse it and return None."""
        method = (self._methods.streams if call.is_stream else self._methods.unary).get(call.method)
        if method is None:
            self._put(calls_pb2.CallResult(id=call.id, status=grpc.StatusCode.UNIMPLEMENTED.value[0]))
        elif self._is_closing:
            self.fail(call.id, Unavailable("this node is stopping", reason=Reason.STOPPING))
        elif call.id in self._in_flight or call.id in self._streams:
            self.fail(call.id, Invalid(f"two calls have the id {call.id}"))
        elif not call.is_stream and self._limit.is_reached(call.method, len(self._in_flight)):
            self.fail(call.id, self._limit.refusal())
        else:
            try:
                return Call(self, call, method, now_s)
            except DecodeError:
                self.fail(call.id, Invalid(f"cannot decode the request of {call.method}"))
        return None

    def _cancel(self, call_id: int) -> None:
        running = self._in_flight.get(call_id, self)
        if running is None:  # it waits for its group
            self._end(call_id)
            self._on_results()
        elif isinstance(running, asyncio.Task):
            running.cancel()

    def _open(self, call: Call) -> None:
        method = call.method
        stream = _SharedStream(self.caller, lambda message: self._respond(call.id, method.serialize(message)))

        async def serve() -> None:
            async with self._methods.starting:
                await asyncio.sleep(0)
            try:
                await method.handle(call.request, stream)
            except grpc.aio.AbortError:
                await stream.take_turn()
                self._put_status(call.id, *stream.status)

        def on_end(_: object) -> None:
            if self._streams.get(call.id) is stream and self._streams.pop(call.id).is_wanted:
                self.fail(call.id, refusal or Unavailable("the stream has ended"))

        self._streams[call.id], stream.task = stream, self._loop.create_task(serve())
        stream.task.add_done_callback(on_end)
        if refusal := self._limit.add_stream(call.path, stream.task, is_shared=True):
            stream.task.cancel()

    # For `_CallGroups`

    def is_awaited(self, call_id: int) -> bool:
        """Whether the client still waits for a call."""
        return call_id in self._in_flight

    def run_alone(self, call: Call) -> asyncio.Task[None]:
        """Handle a call in a task of its own."""
        task = self._in_flight[call.id] = self._loop.create_task(self._handle(call))
        return task

    def start_in_group(self, call_id: int, leave: Callable[[], None]) -> None:
        """Record that a call is handled in a group. `leave` is called if the connection ends before its result."""
        self._in_flight[call_id] = leave

    def leave_group(self, call: Call) -> None:
        """Take a call out of its running group and handle it alone, unless the connection has ended."""
        if callable(leave := self._in_flight.get(call.id)):
            self.run_alone(call)
            leave()

    def answer(self, call_id: int, response: bytes) -> None:
        """Send a response, unless the connection has ended."""
        if call_id in self._in_flight:
            self._respond(call_id, response)

    def _respond(self, call_id: int, response: bytes) -> None:
        if len(response) > limits.PART_BYTES:
            self._large.append((call_id, memoryview(response)))
        else:
            self._small.append((call_id, response))
        self._on_results()

    def fail(self, call_id: int, error: TallystickError) -> None:
        """Send an error."""
        self._put_status(call_id, *status_of(error))

    def _put_status(self, call_id: int, status: int, message: str, details: bytes) -> None:
        self._put(calls_pb2.CallResult(id=call_id, status=status, message=message, status_details=details))

    async def _handle(self, call: Call) -> None:
        try:
            self.answer(call.id, call.method.serialize(await call.method.handle(call.request, call)))
        except grpc.aio.AbortError:
            self._put_status(call.id, *call.status)
        except asyncio.CancelledError:
            self._end(call.id)
            self._on_results()
            raise

    def _end(self, call_id: int) -> None:
        """Remove a call that has ended. Refused calls were never added."""
        if self._in_flight.pop(call_id, self) is not self:
            self._limit.remove()
            if not self._in_flight:
                self._limit.clients -= 1

    def _put(self, result: calls_pb2.CallResult) -> None:
        self._small.append(result)
        self._on_results()


class _CallGroups:
    """The waiting calls of all connections of a server.

    - Clients take turns: a group has an equal number of calls of each client that has calls waiting.
    - Each client may have only its share of calls in running groups, so that it does not delay other clients.
    - A group is cancelled only when the connections of all its calls have ended.
    """

    def __init__(self, limit: CallLimit) -> None:
        self._limit = limit
        self._queues: dict[_Key, _Queue] = {}

    def add(self, key: _Key, client: CallDispatch, call: Call) -> None:
        """Queue a call. Its group starts at the end of this pass of the event loop."""
        queue = self._queues.get(key)
        if queue is None:
            queue = self._queues[key] = _Queue()
        turn = queue.clients.get(client)
        if turn is None:
            turn = queue.clients[client] = _Turn(client)
        turn.waiting.append(call)
        if not turn.is_next:
            turn.is_next = True
            queue.turns.append(turn)
            self._schedule(key, queue)

    def _schedule(self, key: _Key, queue: _Queue) -> None:
        if queue.turns and not queue.is_scheduled:
            queue.is_scheduled = True
            asyncio.get_running_loop().call_soon(self._start_group, key)

    def _start_group(self, key: _Key) -> None:
        """Start a group of waiting calls, and schedule the next one."""
        queue = self._queues[key]
        queue.is_scheduled = False
        group = self._take_group(queue)
        if group.calls:
            if len(group.calls) == 1:
                task = group.turns[0].client.run_alone(group.calls[0])
            else:
                task = asyncio.get_running_loop().create_task(self._handle(key, group), name="calls")
                group.start(task)
            task.add_done_callback(lambda _: self._end_group(key, group))
        self._schedule_or_delete(key, queue)

    def _take_group(self, queue: _Queue) -> _Group:
        group, now_s = _Group(), asyncio.get_running_loop().time()
        share = limits.TOGETHER * max(1, limits.GROUPS // max(1, self._limit.clients))
        of_each = max(1, limits.TOGETHER // len(queue.turns)) if queue.turns else 0
        while queue.turns and not group.is_full:
            turn = queue.turns.popleft()
            most = min(share, turn.running + of_each)
            while turn.waiting and turn.running < most and not group.is_full:
                call = turn.waiting.popleft()
                if not turn.client.is_awaited(call.id):
                    continue
                if call.ends_s < now_s + limits.TOGETHER_FROM_S:
                    turn.client.run_alone(call)
                else:
                    group.add(turn, call)
            turn.is_next = bool(turn.waiting) and turn.running < share
            if turn.is_next:
                queue.turns.append(turn)
            elif turn.is_unused:
                del queue.clients[turn.client]
        return group

    def _end_group(self, key: _Key, group: _Group) -> None:
        queue = self._queues[key]
        for turn in group.turns:
            turn.running -= 1
        for turn in dict.fromkeys(group.turns):
            if turn.waiting and not turn.is_next:
                turn.is_next = True
                queue.turns.append(turn)
            elif turn.is_unused:
                del queue.clients[turn.client]
        self._schedule_or_delete(key, queue)

    def _schedule_or_delete(self, key: _Key, queue: _Queue) -> None:
        """Schedule the next group, or delete an unused queue."""
        self._schedule(key, queue)
        if not queue.clients:
            del self._queues[key]

    async def _handle(self, key: _Key, group: _Group) -> None:
        handle, calls = key[0], group.calls
        try:
            responses = await handle([call.request for call in calls], calls)
        except TallystickError as error:
            responses = [error] * len(calls)
        except Exception:  # noqa: BLE001 - as in `calls.unary`
            responses = [bug()] * len(calls)
        for call, response in zip(calls, responses, strict=True):
            if call.is_alone:
                continue
            if isinstance(response, TallystickError):
                call.client.fail(call.id, response)
            else:
                call.client.answer(call.id, call.method.serialize(response))


class _Turn(Struct, eq=False):
    """Calls of one client with the same key.

    Attributes:
        running: calls in running groups.
        is_next: whether the client is in `_Queue.turns`.
    """

    client: CallDispatch
    waiting: deque[Call] = field(default_factory=deque)
    running: int = 0
    is_next: bool = False

    @property
    def is_unused(self) -> bool:
        return not (self.waiting or self.running)


class _Queue(Struct):
    """Calls with the same key. `turns`: clients whose calls can start."""

    clients: dict[CallDispatch, _Turn] = field(default_factory=dict)
    turns: deque[_Turn] = field(default_factory=deque)
    is_scheduled: bool = False


class _Group:
    """Calls that are handled in one task."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.turns: list[_Turn] = []
        """The client of each call."""
        self.size_bytes = 0
        self.is_full = False
        self._left = 0
        self._task: asyncio.Task[None] | None = None

    def add(self, turn: _Turn, call: Call) -> None:
        turn.running += 1
        self.turns.append(turn)
        self.calls.append(call)
        self.size_bytes += call.size_bytes
        self.is_full = len(self.calls) >= limits.TOGETHER or self.size_bytes >= limits.TOGETHER_BYTES

    def start(self, task: asyncio.Task[None]) -> None:
        self._task = task
        for turn, call in zip(self.turns, self.calls, strict=True):
            turn.client.start_in_group(call.id, self.leave)

    def leave(self) -> None:
        """Cancel the task once nobody waits for any of the calls."""
        self._left += 1
        if self._left == len(self.calls) and self._task is not None:
            self._task.cancel()
