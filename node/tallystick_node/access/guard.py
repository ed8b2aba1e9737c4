"""Checks calls of any protocol against the access rules, and audits them.

    caller = guard.caller(credentials, peer)                   # once for a connection
    call = guard.call(caller, "/metrics", [Need.in_cluster(Right.STATUS)])
    try:
        await call.admit()
        ...
    finally:
        call.end(result)

A stream also calls `open`, `admit_more` for its messages, and runs within `until_revoked`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple, cast
from urllib.parse import unquote

from tallystick.errors import Denied, TallystickError, Unavailable
from tallystick_node.access import limits
from tallystick_node.access.active_rules import RECHECK, ActiveRules
from tallystick_node.access.audit.lines import Details
from tallystick_node.access.audit.log import OK, AuditedStream, AuditLog, refusal
from tallystick_node.access.authentication import Authenticator, ExpiredError, unauthenticated
from tallystick_node.access.identity import Credentials, Identity
from tallystick_node.access.needs import Need, denied
from tallystick_node.access.permissions import Permissions
from tallystick_node.access.rules import Mode

log: Final = logging.getLogger(__name__)

CANCELLED: Final = "CANCELLED"
"""Result of a call whose client left, or whose deadline passed."""

_NOBODY: Final = Permissions("", ())
_NO_IDENTITY: Final = "this call needs an identity: connect with a client certificate or a token"
_NO_TLS: Final = (
    "this node runs without TLS, so no caller has an identity, which access rules need: start it with tls_ca, tls_cert "
    "and tls_key (`tallystick certs` makes them). A store in a folder has no rules"
)
_FINAL: Final = ("none", "expired")
"""Values of `why` for which newer rules are not waited for."""


class Requirement(NamedTuple):
    """The conditions for a kind of call. Each one needs an identity.

    Attributes:
        needs: returns the needs of a request, those of objects that it changes first. It is not called while there are
            neither rules nor an audit log.
        is_always_enforced: also in the modes `off` and `log`. Before the first document, the needs apply only if the
            node has `access_admins`.
        shows_alarms: it is served even if the audit log fails, or the node is behind.
    """

    needs: Callable[[Any], Sequence[Need]]
    is_always_enforced: bool = False
    shows_alarms: bool = False


def _unix_ms() -> int:
    return time.time_ns() // 1_000_000


class Guard:
    """The guard of a node.

    Args:
        catch_up: returns when this node has applied all acknowledged rules. It is awaited before a refusal, so that a
            new grant or token works at once on every node.
        has_tls: False changes the advice to callers without an identity.
        behind: returns the error for all calls while this node cannot trust the rules that it has, else None.
        has_leader: returns whether such a node may be about to catch up.

    Attributes:
        refusals: counts and logs them.
    """

    def __init__(
        self,
        active: ActiveRules,
        authenticator: Authenticator,
        audit: AuditLog | None = None,
        *,
        unix_ms: Callable[[], int] = _unix_ms,
        catch_up: Callable[[float], Awaitable[object]] | None = None,
        has_tls: bool = True,
        behind: Callable[[], Unavailable | None] = lambda: None,
        has_leader: Callable[[], bool] = lambda: True,
    ) -> None:
        self.has_leader: Final = has_leader
        self.behind: Final = behind
        self.has_tls: Final = has_tls
        self.active: Final = active
        self.authenticator: Final = authenticator
        self.audit: Final = audit
        self.unix_ms: Final = unix_ms
        self.refusals: Final = Refusals(unix_ms)
        self._catch_up = catch_up

    def caller(self, credentials: Credentials, peer: str) -> Principal:
        """Return the caller on a connection. `peer` is its IP address, or a peer as gRPC writes it."""
        return Principal(self, credentials, peer)

    def call(self, caller: Principal, name: str, needs: Sequence[Need], *, shows_alarms: bool = False) -> Admission:
        """Return a call that is not checked yet. `name` is for the audit log."""
        return Admission(caller, name, Requirement(tuple, shows_alarms=shows_alarms), needs)

    async def catch_up(self) -> None:
        """Wait briefly for rules that this node has not applied yet. A node that is cut off keeps those it has."""
        if self._catch_up is None:
            return
        outer = RECHECK.set(None)
        try:
            with contextlib.suppress(TallystickError):
                await self._catch_up(limits.CATCH_UP_S)
        finally:
            RECHECK.reset(outer)


class Principal:
    """The caller on a connection. Its identity is kept until it expires, or the rules or the keys for JWTs change.

    Attributes:
        identity: as last found, also if its token has expired; None if it never had one.
    """

    __slots__ = ("_credentials", "_keys", "_peer", "_permissions", "_position", "_source", "guard", "identity")

    def __init__(self, guard: Guard, credentials: Credentials, peer: str) -> None:
        self.guard = guard
        self.identity: Identity | None = None
        self._credentials = credentials
        self._peer = peer
        self._source = ""
        self._position = self._keys = -1
        self._permissions = _NOBODY

    @property
    def needs_token(self) -> bool:
        """Whether its connection has TLS without a client certificate."""
        return self._credentials.needs_token

    @property
    def source(self) -> str:
        """The caller's address, without a port."""
        if not self._source:
            kind, _, address = self._peer.partition(":")
            is_of_grpc = kind in ("ipv4", "ipv6")
            self._source = unquote(address.rpartition(":")[0]).strip("[]") if is_of_grpc else self._peer
        return self._source

    def granted(self) -> Permissions:
        """Return the rights that the active rules give it, whatever their mode.

        Raises:
            Denied: `UNAUTHENTICATED`, its token is missing or not valid.
        """
        guard, identity = self.guard, self.identity
        if self._position != guard.active.position or (
            identity is not None
            and identity.expires_unix_ms is not None
            and (identity.expires_unix_ms <= guard.unix_ms() or self._keys != guard.authenticator.keys_version)
        ):
            self._position, self._keys = -1, guard.authenticator.keys_version
            try:
                identity = self.identity = guard.authenticator.identify(self._credentials)
            except ExpiredError as error:
                self.identity = error.identity  # for the audit log; `_position` keeps it from being used
                raise
            self._permissions = _NOBODY if identity is None else guard.active.policy.permissions(identity)
            self._position = guard.active.position
        return self._permissions

    def permissions(self) -> Permissions | None:
        """Return its rights now, or None if the rules are not enforced. Raises as `granted`."""
        return self.granted() if self.guard.active.rules.mode is Mode.ENFORCE else None

    def refusal(self, needs: Sequence[Need]) -> Denied | None:
        """Return the error with which enforced rules refuse these needs, or None. Raises as `granted`."""
        permissions = self.granted()
        if self.identity is None:
            return unauthenticated("none", _NO_IDENTITY if self.guard.has_tls else _NO_TLS)
        if permissions.is_blocked:
            return unauthenticated("blocked", f"{self.identity.name!r} is blocked by the access rules")
        for need in needs:
            if not need.is_met(permissions):
                return denied(self.identity.name, need)
        return None

    def may(self, requirement: Requirement, request: Any) -> bool:
        """Return whether a call would be served now. Nothing is counted or logged."""
        if self.guard.behind() is not None:
            return False
        try:
            self.granted()
            return self.guard.active.rules.mode is not Mode.ENFORCE or self.refusal(requirement.needs(request)) is None
        except Denied:
            return False


class Admission:
    """One call or stream, from its first check to its lines in the audit log.

    Attributes:
        stream: counts the messages of an open stream, if there is an audit log.
    """

    __slots__ = (
        "_caller",
        "_decided_at",
        "_details",
        "_found",
        "_is_ended",
        "_later",
        "_name",
        "_position",
        "_refusal",
        "_refused",
        "_request",
        "_requirement",
        "_started_s",
        "stream",
    )

    def __init__(self, caller: Principal, name: str, requirement: Requirement, request: Any) -> None:
        self._caller = caller
        self._name = name
        self._requirement = requirement
        self._request = request
        self._found: Sequence[Need] | None = None
        self._later: dict[Need, None] | None = None
        """Needs of a stream's messages, the newest last."""
        self._position = self._decided_at = 0
        """Positions of the newest rules that allowed all needs, and of those of the last check."""
        self._details: Details | None = None
        self._refusal: tuple[str, bool] | None = None
        self._refused: Sequence[Need] = ()
        self._is_ended = False
        self._started_s = 0.0 if caller.guard.audit is None else time.monotonic()
        self.stream: AuditedStream | None = None

    async def admit(self) -> None:
        """Check the call before it is served.

        Raises:
            Denied: it is refused, also by the newest rules that this node can get.
            Unavailable: `AUDIT_FAILED`, or this node is too far behind (`Guard.behind`).
        """
        self._check_audit()
        if self._behind() is not None:
            if self._caller.guard.has_leader():  # else the client had better try another node at once
                await self._caller.guard.catch_up()
            self._check_not_behind()
        if (error := self._decide(None)) is not None:
            await self._refuse_unless_behind(error, None)

    def passes(self) -> bool:
        """Return whether `admit` would return at once, with nothing to note. If so, the call counts as admitted."""
        caller = self._caller
        guard = caller.guard
        self._position = self._decided_at = guard.active.position
        try:
            if (guard.audit is not None and guard.audit.alarm) or guard.behind() is not None:
                return False
            if guard.active.rules.mode is Mode.OFF and not self._requirement.is_always_enforced:
                caller.granted()
                return True
            return caller.refusal(self._needs()) is None
        except Denied:
            return False

    async def admit_more(self, needs: Sequence[Need]) -> None:
        """Check a message of a stream. The stream needs these rights from now on. Raises as `admit`."""
        self._check_audit()
        if self.stream is not None:
            self.stream.received += 1
            for need in needs:
                self.stream.add_names(need.namespace, (need.audited,) if need.audited else ())
        if (error := self._decide(needs)) is not None:
            self._refused = needs
            await self._refuse_unless_behind(error, needs)
            self._refused = ()
        later = self._later = self._later or {}
        for need in needs:
            later.pop(need, None)
            later[need] = None
        while len(later) > limits.STREAM_NEEDS:
            del later[next(iter(later))]

    def recheck(self) -> None:
        """Check again if the rules have changed; the function for `RECHECK`.

        It does nothing after the end of the call, since tasks that the call has started then work for the node.
        """
        if self._position != self._caller.guard.active.position and not self._is_ended:
            self._check()

    def open(self) -> None:
        """Audit the start of a stream that was admitted."""
        caller = self._caller
        if (audit := caller.guard.audit) is not None:
            namespace, names = _named(self._needs())
            self.stream = audit.open_stream(
                caller.identity, caller.source, self._name, namespace, names, self._decided_at, self._details
            )

    async def until_revoked[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Serve an open stream in the current task, which is interrupted if the stream loses its access.

        Raises:
            Denied: the rules refuse the stream now, or its token has expired.
        """
        self.recheck()
        watch = _RevocationWatch(self._check, self._until_expiry_s)
        unsubscribe = self._caller.guard.active.subscribe(watch.look_soon)
        try:
            return await work()
        except asyncio.CancelledError:
            if watch.is_only_cancel:
                raise cast("Denied", watch.refusal) from None
            raise
        finally:
            unsubscribe()
            watch.end()

    def end(self, result: str = OK) -> None:
        """Audit the end: `OK`, `CANCELLED` or the reason of an error. Further calls do nothing."""
        caller = self._caller
        if (audit := caller.guard.audit) is not None and not self._is_ended:
            if self.stream is not None:
                self.stream.details = self._details or {}
                self.stream.end(result, self._decided_at)
            else:
                namespace, names = _named(self._refused or self._needs())
                duration_s, who = time.monotonic() - self._started_s, caller.identity
                audit.record(
                    who,
                    caller.source,
                    self._name,
                    namespace,
                    names,
                    result,
                    duration_s,
                    self._decided_at,
                    self._details,
                )
        self._is_ended = True
        self._request, self._found = None, ()  # a task that the call has started may keep this object

    def _needs(self) -> Sequence[Need]:
        if self._found is None:
            self._found = self._requirement.needs(self._request)
        return self._found if self._later is None else [*self._found, *self._later]

    def _check_audit(self) -> None:
        audit = self._caller.guard.audit
        if audit is not None and not self._requirement.shows_alarms:
            audit.check()

    def _behind(self) -> Unavailable | None:
        return None if self._requirement.shows_alarms else self._caller.guard.behind()

    def _check_not_behind(self) -> None:
        if (error := self._behind()) is not None:
            with contextlib.suppress(Denied):
                self._caller.granted()  # finds the identity for the audit log
            raise error

    def _check(self) -> None:
        if (error := self._decide(None)) is not None:
            self._note(error, is_dry_run=False)
            raise error

    def _decide(self, only: Sequence[Need] | None) -> Denied | None:
        """Return the error that ends the call, or None. `only`: check these needs in place of all."""
        caller = self._caller
        active = caller.guard.active
        self._decided_at = active.position
        mode, is_always_enforced = active.rules.mode, self._requirement.is_always_enforced
        try:
            if mode is Mode.OFF and not is_always_enforced:
                caller.granted()
                error = None
            elif is_always_enforced and not (active.has_document or active.admins):
                error = caller.refusal(())
            else:
                error = caller.refusal(self._needs() if only is None else only)
        except Denied as invalid:
            return invalid
        if error is not None and mode is Mode.LOG and not is_always_enforced:
            self._note(error, is_dry_run=True)
            error = None
        if error is None and only is None:
            self._position = active.position
        return error

    async def _refuse_unless_behind(self, error: Denied, only: Sequence[Need] | None) -> None:
        if error.metadata.get("why") not in _FINAL:
            await self._caller.guard.catch_up()
        if (again := self._decide(only)) is not None:
            self._note(again, is_dry_run=False)
            raise again

    def _note(self, error: Denied, *, is_dry_run: bool) -> None:
        """Count and log a refusal, unless it repeats the last one, and keep it for the audit log."""
        caller, metadata = self._caller, error.metadata
        right, why = metadata.get("right", ""), metadata.get("why", "")
        if self._refusal != (error.message, is_dry_run):
            self._refusal = (error.message, is_dry_run)
            self._details = refusal(error.reason, is_dry_run=is_dry_run, right=right, why=why)
            caller.guard.refusals.add(error, caller.identity, caller.source, self._name, is_dry_run=is_dry_run)

    def _until_expiry_s(self) -> float | None:
        identity = self._caller.identity
        if identity is None or identity.expires_unix_ms is None:
            return None
        left_s = (identity.expires_unix_ms - self._caller.guard.unix_ms()) / 1000
        return min(max(left_s, limits.EXPIRY_MIN_S), limits.EXPIRY_MAX_S)


class _RevocationWatch:
    """Cancels the current task once a check raises `Denied`. It checks after new rules and at the expiry."""

    def __init__(self, check: Callable[[], None], until_expiry_s: Callable[[], float | None]) -> None:
        self._check, self._until_expiry_s = check, until_expiry_s
        self._task = cast("asyncio.Task[object]", asyncio.current_task())
        self._cancels_before = self._task.cancelling()
        self._timer: asyncio.TimerHandle | None = None
        self.refusal: Denied | None = None
        self._look_in(until_expiry_s())

    @property
    def is_only_cancel(self) -> bool:
        """Whether it has cancelled the task, and nobody else has."""
        return self.refusal is not None and self._task.cancelling() == self._cancels_before + 1

    def look_soon(self) -> None:
        if self.refusal is None:
            self._look_in(0)

    def end(self) -> None:
        """Stop looking, and take the cancel back."""
        self._look_in(None)
        if self.refusal is not None:
            self._task.uncancel()

    def _look_in(self, delay_s: float | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if delay_s is None else self._task.get_loop().call_later(delay_s, self._look)

    def _look(self) -> None:
        try:
            self._check()
        except Denied as error:
            self.refusal = error
            self._task.cancel()
        else:
            self._look_in(self._until_expiry_s())


class Refusals:
    """Counts the calls that one node refused, and logs them at a limited rate.

    Attributes:
        counts: calls since the start, by reason and by whether it was a dry run, in which they were served.
    """

    def __init__(self, unix_ms: Callable[[], int]) -> None:
        self.counts: Final = Counter[tuple[str, bool]]()
        self._unix_ms = unix_ms
        self._since_ms = 0
        self._logged: set[tuple[str, bool]] = set()
        self._left_out = 0

    def add(self, error: Denied, identity: Identity | None, source: str, call: str, *, is_dry_run: bool) -> None:
        """Count a refusal, and log it unless an equal one or too many others were logged lately."""
        self.counts[error.reason.value, is_dry_run] += 1
        now_ms = self._unix_ms()
        if abs(now_ms - self._since_ms) >= limits.REFUSALS_EVERY_S * 1000:
            self._since_ms = now_ms
            self._logged.clear()
        key = (error.message, is_dry_run)
        if key in self._logged or len(self._logged) >= limits.REFUSALS_LOGGED:
            self._left_out += 1
            return
        self._logged.add(key)
        who = "" if identity is None else identity.name
        fields = {"who": who, "from": source, "call": call, "why": error.message, "left_out": self._left_out}
        self._left_out = 0
        if is_dry_run:
            log.warning("the access rules would refuse a call", extra={"event": "access_would_refuse", **fields})
        else:
            log.warning("a call was refused", extra={"event": "access_refused", **fields})


def _named(needs: Sequence[Need]) -> tuple[str, list[str]]:
    """Return the namespace and the names for an audit line. Those of a second namespace are `NAMESPACE NAME`."""
    if not needs:
        return "", []
    namespace = needs[0].namespace
    names = [
        pattern if need.namespace == namespace else f"{need.namespace} {pattern}"
        for need in needs
        if (pattern := need.audited)
    ]
    return namespace, names if len(names) < 2 else [*dict.fromkeys(names)]  # A call may need two rights to one name.
