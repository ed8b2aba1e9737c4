"""Decide when to retry a call, and convert failed gRPC calls to errors.

- A refusal is final. Other failures are retried until the deadline: a write keeps its key, so it has one effect.
- Pauses grow from 20 ms to 1 s, with full jitter. They are at least as long as the node requests (RetryInfo).
- The final error is the last one, or the damage that a node reported. But if any attempt may have been applied, it is
  `Undecided`.
- A status from a node has a google.rpc.ErrorInfo with a reason, which determines the error class (`tallystick.errors`).
- A status without it comes from gRPC. The request had been sent, since calls need a connected channel, so a write may
  have been applied.
"""

from __future__ import annotations

import logging
import math
import re
from random import Random
from typing import Final, Protocol

import grpc
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2
from msgspec import Struct

from tallystick._common.call_limits import MAX_REQUEST_BYTES
from tallystick._common.printable import size
from tallystick._connection.undecided_advice import AS_IT_IS
from tallystick._warnings import WarningCode, warn
from tallystick.errors import (
    ERROR_DOMAIN,
    Corrupt,
    Denied,
    Invalid,
    Overloaded,
    Reason,
    Refused,
    TallystickError,
    Unavailable,
    Undecided,
    error_for,
)

log = logging.getLogger(__name__)

INITIAL_S: Final = 0.020
"""Pause after the first failed attempt at a call. It doubles with each further attempt."""
MAX_S: Final = 1.0
"""Longest pause between two attempts at a call."""
FIRST_ATTEMPT_S: Final = 1.5
"""Maximum duration of a first attempt. After that time the other nodes have elected a leader if this one is frozen."""
ATTEMPT_S: Final = 3.0
"""Maximum duration of later attempts, so that a frozen node does not use up the deadline, but a slow one can answer."""
LEAST_ATTEMPT_S: Final = 0.1
"""Minimum duration of an attempt. A shorter one would only turn a known outcome into an unknown one."""

WARN_AFTER_S: Final = 10.0
"""Time of failures after which a call without a deadline, such as a watch, logs a warning."""

_DOUBLINGS: Final = 6  # 20 ms * 2**6 > 1 s


class Failure(Struct):
    """One failed attempt.

    Attributes:
        error: the error for the caller.
        maybe_applied: the request was sent and may have been applied.
        retry_after_s: the pause that the node requests, or 0.
        stops: no retry can succeed, whatever the error: the node of a folder cannot start, or is too old.
        has_other_token: the token was refused, and the next attempt may have another one. Set by `Calls.failed`.
        start_wait_s: time that the attempt waited for the node of a folder to start. The deadline moves by as much.
    """

    error: TallystickError
    maybe_applied: bool = False
    retry_after_s: float = 0.0
    stops: bool = False
    has_other_token: bool = False
    start_wait_s: float = 0.0

    @property
    def is_final(self) -> bool:
        """Whether a retry at any node would fail too. Damage is not final, since another node may answer."""
        return self.stops or not (self.has_other_token or isinstance(self.error, Unavailable | Undecided | Corrupt))


def has_timed_out(error: TallystickError) -> bool:
    """Return whether an attempt was sent and got no answer in time."""
    return error.metadata.get("grpc_status") == "DEADLINE_EXCEEDED"


def first_attempt_s(left_s: float) -> float:
    """Return the maximum duration of the first attempt at a call that has this much time."""
    return min(FIRST_ATTEMPT_S, ATTEMPT_S, left_s)


def wait_s(attempt: int, rng: Random) -> float:
    """Return a random pause before the next attempt, in seconds; attempts count from 0."""
    return rng.uniform(0.0, min(MAX_S, INITIAL_S * 2 ** min(attempt, _DOUBLINGS)))


class OutageLog:
    """Logs the lasting failures of a client's watches. Thousands may fail together, so it leaves out repetitions."""

    def __init__(self) -> None:
        self._quiet_until_s = -math.inf

    def warn(self, error: TallystickError, now_s: float) -> None:
        """Log a failure, unless another was logged in the last `WARN_AFTER_S`."""
        if now_s >= self._quiet_until_s:
            self._quiet_until_s = now_s + WARN_AFTER_S
            warn(
                log,
                "a watch has had no answer for %g s, and keeps trying: %s",
                WARN_AFTER_S,
                error,
                code=WarningCode.STORE_UNREACHABLE,
            )


class Retry:
    """The attempts of one call."""

    def __init__(self, deadline_s: float, rng: Random, key: str = "", outages: OutageLog | None = None) -> None:
        self._outages = outages
        self.deadline_s = deadline_s
        self._rng = rng
        self._key = key
        self._attempt = 0
        self._maybe_applied = False
        self._damage: Corrupt | None = None
        self._warn_at_s = math.inf

    @property
    def maybe_applied(self) -> bool:
        """Whether an attempt may have been applied."""
        return self._maybe_applied

    def attempt_s(self, now_s: float) -> float:
        """Return the maximum duration of the next attempt."""
        left_s = self.deadline_s - now_s
        return min(ATTEMPT_S, left_s) if self._attempt else first_attempt_s(left_s)

    def after(self, failure: Failure, now_s: float) -> float:
        """Return the pause before the next attempt.

        Raises:
            TallystickError: there is no next attempt: the failure is final, or the deadline would pass.
        """
        if failure.start_wait_s:
            self.deadline_s += failure.start_wait_s
            return 0.0
        self._maybe_applied |= failure.maybe_applied
        if isinstance(failure.error, Corrupt):
            self._damage = failure.error
        if failure.stops:
            raise self.final(failure.error)
        if isinstance(failure.error, Denied) and failure.is_final and self._maybe_applied:
            raise self.final(failure.error)  # the node refused before it looked for the key
        if isinstance(failure.error, Refused) and failure.is_final:
            raise failure.error from None  # the gRPC exception would only make the traceback longer
        if failure.is_final:
            raise failure.error
        if self.deadline_s == math.inf:
            self._warn_once(failure.error, now_s)
        pause_s = max(failure.retry_after_s, wait_s(self._attempt, self._rng))
        self._attempt += 1
        if now_s + pause_s + LEAST_ATTEMPT_S >= self.deadline_s:
            raise self.final(failure.error)
        return pause_s

    def _warn_once(self, error: TallystickError, now_s: float) -> None:
        """Log a lasting failure, since the caller will never get it as an error."""
        if not self._attempt:
            self._warn_at_s = now_s + WARN_AFTER_S
        elif now_s >= self._warn_at_s:
            self._warn_at_s = math.inf
            (self._outages or OutageLog()).warn(error, now_s)

    def final(self, error: TallystickError) -> TallystickError:
        """Return the error for the caller after the last attempt: `Undecided` if any attempt may have been applied."""
        if not self._maybe_applied:
            return self._damage or error
        metadata = {**error.metadata, "idempotency_key": self._key} if self._key else error.metadata
        final = Undecided(
            f"an earlier attempt may have been applied; the last one failed with: {error.message}",
            metadata=metadata,
            advice=None if self._key else AS_IT_IS,
        )
        final.__cause__ = error
        return final


_DETAILS: Final = "grpc-status-details-bin"
_MAX_RETRY_AFTER_S: Final = 60.0
_ABOVE_A_SIZE: Final = "message larger than max"
"""Text of gRPC's RESOURCE_EXHAUSTED if the message is too large, and not the server busy."""
_SIZES: Final = re.compile(r"\(([0-9]{1,18}) vs\. ([0-9]{1,18})\)")

SILENT_FOLDER: Final = (
    "On a busy machine, allow more time (`timeout_s`, `--timeout`). `node.log` in the folder may say more."
)
_OLDER_FOLDER: Final = (
    "A program with an older version keeps the folder's node running. End all programs that use the folder, and start "
    "this one first."
)
_OLDER_NODE: Final = (
    "The node is older than this client, or another kind of server; `tallystick status` shows versions."
)

_TRANSPORT: Final = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.ABORTED,
        grpc.StatusCode.UNKNOWN,
        grpc.StatusCode.INTERNAL,
    }
)


class RpcFailure(Protocol):
    """The used part of `grpc.aio.AioRpcError`."""

    def code(self) -> grpc.StatusCode:
        """Return the status code."""

    def details(self) -> str | None:
        """Return the text."""

    def trailing_metadata(self) -> object:
        """Return pairs of a name and a value."""


def failure_of(rpc: RpcFailure, *, writes: bool, endpoint: str) -> Failure:
    """Convert a failed call. `writes` says whether the call would have changed data."""
    status = _status(rpc)
    if status is not None:
        retry_after_s = 0.0
        ours: TallystickError | None = None
        for detail in status.details:
            if detail.Is(error_details_pb2.ErrorInfo.DESCRIPTOR):
                info = error_details_pb2.ErrorInfo()
                detail.Unpack(info)
                if info.domain == ERROR_DOMAIN:
                    ours = error_for(info.reason, status.message, info.metadata)
            elif detail.Is(error_details_pb2.RetryInfo.DESCRIPTOR):
                retry = error_details_pb2.RetryInfo()
                detail.Unpack(retry)
                delay_s = retry.retry_delay.seconds + retry.retry_delay.nanos / 1e9
                retry_after_s = min(max(delay_s, 0.0), _MAX_RETRY_AFTER_S)
        if ours is not None:
            return Failure(ours, writes and isinstance(ours, Undecided | Corrupt), retry_after_s)
    return _without_details(rpc.code(), endpoint, rpc.details() or "", writes=writes)


def _without_details(code: grpc.StatusCode, endpoint: str, details: str, *, writes: bool) -> Failure:
    text, is_folder = f"{endpoint}: {details or 'no details'}", endpoint.startswith("/")
    metadata = {"grpc_status": code.name, **({"folder": endpoint} if is_folder else {})}
    if code in _TRANSPORT and writes:
        return Failure(Undecided(text, metadata=metadata), maybe_applied=True)
    if code in _TRANSPORT:
        return Failure(Unavailable(text, metadata=metadata, advice=SILENT_FOLDER if is_folder else None))
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED and _ABOVE_A_SIZE in text:
        return Failure(_too_large(text, metadata))
    if code is grpc.StatusCode.UNIMPLEMENTED:
        text = text if details else f"{endpoint}: the node doesn't know this call"
        advice = _OLDER_FOLDER if is_folder else _OLDER_NODE
        # Another node may be upgraded already, but a folder has only one.
        return Failure(Unavailable(text, reason=Reason.BEHIND, metadata=metadata, advice=advice), stops=is_folder)
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED:  # too many concurrent calls: the server did not read this one
        return Failure(Overloaded(text, metadata=metadata))
    if code is grpc.StatusCode.PERMISSION_DENIED:
        return Failure(Denied(text, metadata=metadata))
    if code is grpc.StatusCode.UNAUTHENTICATED:
        return Failure(Denied(text, reason=Reason.UNAUTHENTICATED, metadata=metadata))
    if code is grpc.StatusCode.DATA_LOSS:
        return Failure(Corrupt(text, metadata=metadata), maybe_applied=writes)
    if code in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.OUT_OF_RANGE):
        return Failure(Invalid(text, metadata=metadata))
    return Failure(TallystickError(text, metadata=metadata))


def _too_large(text: str, metadata: dict[str, str]) -> Invalid:
    """Name the limits in place of gRPC's words. The node never sees such a request, so it cannot name the field."""
    sizes = _SIZES.search(text)
    if sizes is None or int(sizes[2]) != MAX_REQUEST_BYTES:
        return Invalid(text, reason=Reason.TOO_LARGE, metadata=metadata)
    message = (
        f"the request has {sizes[1]} bytes, but the limit is {size(MAX_REQUEST_BYTES)} for a request, "
        "and 1 MiB for each mutation in it"
    )
    metadata = {**metadata, "field": "request", "limit": sizes[2], "unit": "bytes"}
    return Invalid(message, reason=Reason.TOO_LARGE, metadata=metadata)


def _status(rpc: RpcFailure) -> status_pb2.Status | None:
    """Return the details of the status, or None if they are missing or invalid."""
    pairs = rpc.trailing_metadata()
    if not isinstance(pairs, grpc.aio.Metadata):
        return None
    for name, value in pairs:
        if name == _DETAILS and isinstance(value, bytes):
            try:
                return status_pb2.Status.FromString(value)
            except DecodeError:
                return None
    return None
