"""Puts the guard before each method of a gRPC server: for single calls, for groups of calls, and for streams."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NoReturn, cast

import grpc
from google.protobuf.message import DecodeError

from tallystick._common.shield import shield
from tallystick.errors import Denied, Reason, TallystickError
from tallystick_node.access import limits
from tallystick_node.access.active_rules import RECHECK, ActiveRules
from tallystick_node.access.audit.log import OK
from tallystick_node.access.guard import CANCELLED, Admission, Guard, Principal, Requirement
from tallystick_node.access.identity import Credentials, certificate_name
from tallystick_node.api import calls
from tallystick_node.api.calls import Context, GroupedCall, KnownContext, Method, Together
from tallystick_node.api.guard.rights import RIGHTS, Row, identity_only

_AUTHORIZATION: Final = "authorization"


class GuardedMethods:
    """Adds services to a gRPC server, each method behind the guard. The generated code takes it for the server.

    Attributes:
        unary, streams: the guarded methods with one request, by path, for connections that carry calls.
        services: the full names of the services that were added.
    """

    def __init__(self, server: Any, guard: Guard) -> None:
        self._server = server
        self._guard = guard
        self.unary: dict[str, Method] = {}
        self.streams: dict[str, Method] = {}
        self.services: list[str] = []

    def add_generic_rpc_handlers(self, _handlers: Sequence[grpc.GenericRpcHandler[Any, Any]]) -> None:
        """Do nothing: the generated code passes the same methods to `add_registered_method_handlers`."""

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        """Add a service's methods to the server."""
        guarded = {name: self._guarded(f"/{service}/{name}", name, handler) for name, handler in handlers.items()}
        self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, guarded),))
        self._server.add_registered_method_handlers(service, guarded)
        self.services.append(service)

    def together(self, methods: Mapping[str, Together]) -> dict[str, Together]:
        """Return the ways to handle calls together, by path, behind the guard."""
        paths: dict[Together, list[str]] = {}
        for path, together in methods.items():
            paths.setdefault(together, []).append(path)
        guarded = {together: guard_together(self._guard.active, together, shared) for together, shared in paths.items()}
        return {path: guarded[together] for path, together in methods.items()}

    def _guarded(self, path: str, name: str, handler: Any) -> Any:
        row, parse, serialize = RIGHTS.get(path), handler.request_deserializer, handler.response_serializer
        if handler.unary_unary is not None:
            handle = _without_row if row is None else self._unary(name, row, handler.unary_unary)
            self.unary[path] = Method(handle, parse, serialize)
            return grpc.unary_unary_rpc_method_handler(handle, parse, serialize)
        if handler.unary_stream is not None:
            handle = _without_row if row is None else self._stream(name, row, handler.unary_stream, has_messages=False)
            self.streams[path] = Method(handle, parse, serialize)
            return grpc.unary_stream_rpc_method_handler(handle, parse, serialize)
        if row is None or handler.stream_stream is None:
            return grpc.stream_stream_rpc_method_handler(_without_row, parse, serialize)
        handle = self._stream(name, row, handler.stream_stream, has_messages=True)
        return grpc.stream_stream_rpc_method_handler(handle, parse, serialize)

    def _unary(
        self, name: str, row: Row, method: Callable[[Any, Any], Awaitable[Any]]
    ) -> Callable[[Any, Any], Awaitable[Any]]:
        guard, requirement, hide = self._guard, row.requirement, row.hide

        async def handle(request: Any, context: Any) -> Any:
            known = context if isinstance(context, KnownContext) else _GrpcContext(guard, context)
            call = Admission(cast("Principal", known.principal), name, requirement, request)
            result = CANCELLED
            try:
                try:
                    await call.admit()
                except TallystickError as error:
                    await calls.abort(known, error)
                RECHECK.set(call.recheck)  # each call has a task of its own
                response = await method(request, known)
                if hide is not None:
                    hide(request, response, cast("Principal", known.principal))
                result = OK
            finally:
                call.end(known.reason or result)
            return response

        return handle

    def _stream(
        self, name: str, row: Row, method: Callable[[Any, Any], Any], *, has_messages: bool
    ) -> Callable[[Any, Any], Awaitable[Any]]:
        async def handle(request: Any, context: Context) -> None:
            await _GuardedStream(self._guard, context, name, row).serve(method, request, has_messages=has_messages)

        return handle


async def _without_row(_request: Any, context: Any) -> Any:
    await calls.abort(context, Denied("nobody may call this method: the table of rights has no row for it"))


def principal_of(guard: Guard, context: Context) -> Principal:
    """Return the caller of a gRPC call, from its connection's certificate and its metadata."""
    auth = context.auth_context()
    name, needs_token = "", False
    if "x509_pem_cert" in auth:
        name = certificate_name(_texts(auth, "peer_dns"), _texts(auth, "x509_common_name"))
    else:
        needs_token = b"ssl" in auth.get("transport_security_type", ())
    return guard.caller(Credentials(name, _token(context), needs_token), context.peer())


def _texts(auth: Mapping[str, Iterable[bytes]], key: str) -> list[str]:
    return [bytes(value).decode("utf-8", "replace") for value in auth.get(key, ())]


def _token(context: Context) -> str | None:
    for key, value in context.invocation_metadata() or ():
        if key == _AUTHORIZATION and isinstance(value, str):
            scheme, _, token = value.partition(" ")
            if scheme.lower() == "bearer":
                return token.strip()
    return None


class _GrpcContext(KnownContext):
    """The part of `grpc.aio.ServicerContext` that the services use, for a gRPC call of its own."""

    def __init__(self, guard: Guard, context: Context) -> None:
        self._context = context
        self.principal: Principal = calls.principal(context) or principal_of(guard, context)
        self.is_shared = calls.is_shared(context)

    def time_remaining(self) -> float | None:
        """Return the seconds until the deadline, or None if there is none."""
        return self._context.time_remaining()

    def peer(self) -> str:
        """Return the client's address."""
        return self._context.peer()

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        """Return the names in the client's certificate."""
        return self._context.auth_context()

    def invocation_metadata(self) -> Any:
        """Return the metadata of the call."""
        return self._context.invocation_metadata()

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        """End the call with a status."""
        await self._context.abort(code, details, trailing_metadata)
        raise AssertionError("abort raises")


def guard_together(active: ActiveRules, together: Together, paths: Sequence[str]) -> Together:
    """Return the way to handle the calls of these methods together that checks each of them.

    A call that may be refused is served alone, and so are all calls of a group that new rules overtake. Refusals
    therefore have only one implementation, and their time doesn't reveal whether an agent exists.
    """
    rows = {path: (path.rpartition("/")[2], RIGHTS[path].requirement, RIGHTS[path].hide) for path in paths}
    if (key_of := together.key) is None:
        key = None
    else:
        ((_, requirement, _),) = rows.values()

        def key(request: Any, client: Any) -> Hashable | None:
            return key_of(request, client) if client.caller.principal.may(requirement, request) else None

    async def handle(requests: Sequence[Any], group: Sequence[GroupedCall]) -> Sequence[Any]:
        admitted: dict[int, Admission] = {}
        for at, call in enumerate(group):
            name, requirement, _ = rows[call.path]
            admission = Admission(call.principal, name, requirement, requests[at])  # type: ignore[arg-type]
            if admission.passes():
                admitted[at] = admission
            else:
                call.serve_alone()
        results: list[Any] = [None] * len(group)
        unfinished = CANCELLED
        try:
            served = await _under_rules(
                active, together, [requests[at] for at in admitted], [group[at] for at in admitted]
            )
            for at, result in zip(admitted, served, strict=True):
                results[at], (_, _, hide) = result, rows[group[at].path]
                if hide is not None and result is not None and not isinstance(result, TallystickError):
                    hide(requests[at], result, group[at].principal)  # type: ignore[arg-type]
        except Exception:
            unfinished = Reason.INTERNAL
            raise
        finally:
            for at, admission in admitted.items():
                if not group[at].is_alone:
                    done = results[at]
                    admission.end(
                        done.reason if isinstance(done, TallystickError) else unfinished if done is None else OK
                    )
        return results

    return Together(key, handle)


class _RulesChangedError(Exception):
    """New rules have overtaken a group. It is no `TallystickError`, which a method may take for one call's result."""


async def _under_rules(
    active: ActiveRules, together: Together, requests: Sequence[Any], group: Sequence[GroupedCall]
) -> Sequence[Any]:
    """Handle calls that the active rules allow. A group has only one proposal, which newer rules refuse as a whole."""
    position, is_ended = active.position, False

    def recheck() -> None:
        if active.position != position and not is_ended:  # Tasks that an ended call has started work for the node.
            raise _RulesChangedError

    RECHECK.set(recheck)
    try:
        return await together.handle(requests, group) if group else ()
    except _RulesChangedError:
        for call in group:
            call.serve_alone()
        return [None] * len(group)
    except TallystickError as error:
        return [error] * len(group)
    finally:
        is_ended = True


class _GuardedStream(_GrpcContext):
    """One stream, and the context that its method gets.

    It checks each message, and ends the stream when its access is revoked or its token expires. The method of a gRPC
    stream runs in a task of its own, since a handler whose own task is cancelled sends no status.
    """

    def __init__(self, guard: Guard, context: Context, name: str, row: Row) -> None:
        super().__init__(guard, context)
        self._name = name
        self._row = row
        self._first_write: asyncio.Future[None] | None = None
        self._status: tuple[grpc.StatusCode, str, Any] | None = None
        self._unanswered = 0
        """Messages less responses. It has a meaning only if each message gets one response."""
        self._answered: asyncio.Event | None = None

    async def serve(self, method: Callable[[Any, Any], Any], request: Any, *, has_messages: bool) -> None:
        """Run a method, which yields or writes its responses. With `has_messages`, `request` is the client's stream."""
        requirement = (
            Requirement(identity_only, self._row.is_always_enforced) if has_messages else self._row.requirement
        )
        call = self._call = Admission(self.principal, self._name, requirement, request)
        result = CANCELLED
        try:
            try:
                if has_messages:
                    await self._admit_sender(request)
                else:
                    await call.admit()
                    call.open()
                await self._run_until_revoked(method, self._checked(request) if has_messages else request)
            except TallystickError as error:
                await calls.abort(self, error)
            result = OK
        except grpc.aio.AbortError:
            result = self.reason or result
            if self._status is None:
                raise
        finally:
            call.end(result)
        if self._status is not None:
            await self._send_status(*self._status)

    async def write(self, message: Any) -> None:
        """Send a response."""
        # gRPC notes only after a write that it has sent the headers, so the first one must finish.
        if self._first_write is None and not self.is_shared:
            self._first_write = asyncio.ensure_future(self._context.write(message))
            self._first_write.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
            await shield(self._first_write)
        else:
            await self._context.write(message)
        if self._call.stream is not None:
            self._call.stream.sent += 1

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        """End the method. The status is sent after that, so a client that reads nothing holds none of its resources."""
        self._status = (code, details, trailing_metadata)
        raise grpc.aio.AbortError

    async def _admit_sender(self, messages: AsyncIterator[Any]) -> None:
        try:
            await self._call.admit()
        except TallystickError:
            await _drain(messages)
            raise

    async def _send_status(self, code: grpc.StatusCode, details: str, trailing_metadata: Any) -> None:
        if self._first_write is not None:
            await asyncio.wait((self._first_write,))
        await self._context.abort(code, details, trailing_metadata)

    async def _run_until_revoked(self, method: Callable[[Any, Any], Any], request: Any) -> None:
        running = self._call.until_revoked(partial(self._run, method, request))
        if self.is_shared:
            return await running
        task = asyncio.create_task(running, name=self._name)
        try:
            return await shield(task)
        finally:
            task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())  # avoids an asyncio warning
            if task.cancel():
                await asyncio.wait((task,))

    async def _run(self, method: Callable[[Any, Any], Any], request: Any) -> None:
        RECHECK.set(self._call.recheck)
        responses = method(request, self)
        if inspect.isawaitable(responses):
            await responses
            return
        async with contextlib.aclosing(responses):
            async for response in responses:
                self._call.recheck()  # the task that waits for a revocation may not have run yet
                if self._row.hide is not None:
                    self._row.hide(request, response, self.principal)
                await self.write(response)
                self._unanswered -= 1
                if self._answered is not None:
                    self._answered.set()

    async def _checked(self, messages: AsyncIterator[Any]) -> AsyncIterator[Any]:
        """Yield the messages that are allowed."""
        row, requirement, first = self._row, self._row.requirement, None
        async for message in messages:
            try:
                is_refused = row.refusal is not None and not self.principal.may(requirement, message)
                if is_refused and await self._answer_refusal(message):
                    continue
                if first is None:
                    first = message
                    await self._open_with(message)
                else:
                    await self._call.admit_more(row.later(first, message))
            except TallystickError:
                await _drain(messages)
                raise
            self._unanswered += 1
            yield message

    async def _answer_refusal(self, message: Any) -> bool:
        """Refuse one request, after the responses to the earlier ones. Return False if newer rules allow it."""
        alone = Admission(self.principal, self._name, self._row.requirement, message)
        try:
            await alone.admit()
        except Denied as error:
            alone.end(error.reason)
            if error.reason is not Reason.DENIED or self._row.refusal is None:
                raise
            while self._unanswered:
                self._answered = asyncio.Event()
                await self._answered.wait()
            await self.write(self._row.refusal(error))
            return True
        return False

    async def _open_with(self, first: Any) -> None:
        """The first audit line waits for the first message, which names the object."""
        if self._row.trim is not None:
            self._row.trim(first, self.principal)
        await self._call.admit_more(self._row.needs(first))
        self._call.open()
        if self._call.stream is not None:
            self._call.stream.received = 1


async def _drain(messages: AsyncIterator[Any]) -> None:
    """Drop messages until the client pauses. A gRPC client whose write fails reports that in place of the status."""
    with contextlib.suppress(TimeoutError, StopAsyncIteration, DecodeError):
        async with asyncio.timeout(limits.DRAIN_S):
            while True:
                async with asyncio.timeout(limits.DRAIN_PAUSE_S):
                    await anext(aiter(messages))
