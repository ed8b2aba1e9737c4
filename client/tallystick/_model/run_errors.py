"""The refusals of a start that both the nodes and the client make."""

from __future__ import annotations

from tallystick.errors import Invalid, Reason


def other_options(agent: str, run_id: str) -> Invalid:
    """Return the error for a start that has the id of a run, but not its options."""
    return Invalid(
        f"agent {agent!r} already has a run {run_id!r} with another `at`, `timeout`, `if_busy`, budget, tags or "
        "priority. To repeat a start, pass the same options, and a delay as a timedelta. To move a run, cancel it and "
        'start one with another id, or pass a new id and if_busy="replace"',
        reason=Reason.KEY_REUSED,
        metadata={"run": run_id, "field": "options"},
    )


def with_call(failure: bytes, call: str) -> bytes:
    """Return what a run keeps of its stored error while it is retried from a call. Names need no JSON escapes."""
    return b'{"from_call":"%s","failure":%s}' % (call.encode(), failure or b"{}")


def without_call(stored: bytes) -> tuple[bytes, str]:
    """Do the opposite. The name is "" for an ordinary retry."""
    if not stored.startswith(b'{"from_call":"'):
        return stored, ""
    call, _, failure = stored.removeprefix(b'{"from_call":"').partition(b'","failure":')
    return failure[:-1], call.decode()
