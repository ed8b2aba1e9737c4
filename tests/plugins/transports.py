"""Chooses the transports between the nodes and clients that tests start.

Tests run on the default transports, as users do. The older transports must keep working too, because members of older
versions, callers with tokens and clients behind firewalls use them. `TEST_TRANSPORTS=stream` or `TEST_TRANSPORTS=old`
selects them for a whole run, and `make test-transports` does that for the files that the Makefile names.
"""

from __future__ import annotations

import os

import pytest

_VARIABLES = ("TALLYSTICK_TRANSPORT", "TALLYSTICK_PEER_FRAMES_ADDRESS")
TRANSPORTS = {
    "new": {},
    # Clients send all their calls on one gRPC stream.
    "stream": {"TALLYSTICK_TRANSPORT": "grpc-stream"},
    # As in 0.1.0, each call is a gRPC call, and Raft's messages go over gRPC.
    "old": {"TALLYSTICK_TRANSPORT": "grpc", "TALLYSTICK_PEER_FRAMES_ADDRESS": "off"},
}
"""The environment variables of each choice. The test kit passes them on to its nodes."""

_CHOSEN = os.environ.get("TEST_TRANSPORTS") or "new"


def use(name):
    """Make the nodes and clients that this process starts from now on use these transports."""
    for variable in _VARIABLES:
        os.environ.pop(variable, None)
    os.environ.update(TRANSPORTS[name])


def pytest_configure():
    if _CHOSEN not in TRANSPORTS:
        raise pytest.UsageError(f"TEST_TRANSPORTS is {_CHOSEN!r}. Set it to one of these: {', '.join(TRANSPORTS)}.")
    use(_CHOSEN)
