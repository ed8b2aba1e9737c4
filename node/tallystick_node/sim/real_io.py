"""Refuses real I/O through the event loop of a simulation, before anything is opened or looked up."""

from __future__ import annotations

import asyncio
from typing import Any, Never, Self


class RealIOError(NotImplementedError):
    """Code in a simulation asked the event loop for a socket, process, pipe, signal handler or DNS look-up.

    It is no `OSError`, so that code which retries after network errors does not hide it.
    """

    @classmethod
    def of(cls, action: str) -> Self:
        """Return the error for an action, such as "start a process"."""
        return cls(
            f"cannot {action}: a simulation has no real I/O, because its time is virtual and its runs must repeat. "
            "Replace the service with a function or object in the test (`await asyncio.sleep(...)` stands for its "
            "delay), or run this test on real nodes with LocalCluster"
        )


def _refuse(action: str) -> Any:
    def refuse(*_args: object, **_options: object) -> Never:
        raise RealIOError.of(action)

    return refuse


def _nothing_to_remove(*_args: object, **_options: object) -> bool:
    return False


class LoopWithoutIO(asyncio.BaseEventLoop):
    """Event loop whose methods for real I/O raise `RealIOError`."""

    getaddrinfo = getnameinfo = _refuse("look up a host")
    create_unix_connection = create_unix_server = _refuse("use a Unix socket")
    create_datagram_endpoint = _refuse("use a UDP socket")
    connect_accepted_socket = sock_accept = sock_connect = _refuse("use a socket")
    sock_recv = sock_recv_into = sock_recvfrom = sock_recvfrom_into = _refuse("read from a socket")
    sock_sendall = sock_sendto = sock_sendfile = sendfile = _refuse("write to a socket")
    start_tls = _refuse("start TLS")
    subprocess_exec = subprocess_shell = _refuse("start a process")
    connect_read_pipe = connect_write_pipe = _refuse("use a pipe")
    add_reader = add_writer = _refuse("wait for a file descriptor")
    add_signal_handler = _refuse("handle a signal")
    # Clean-up after a refusal must not replace its error.
    remove_reader = remove_writer = remove_signal_handler = _nothing_to_remove
