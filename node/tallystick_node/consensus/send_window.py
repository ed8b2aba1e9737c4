"""Flow control for the entries that a leader sends to one peer, which pysyncobj lacks.

A peer whose log did not match is probed: it gets one message at a time until one fits, like in etcd's StateProbe. With
several messages at once, each would be refused, and the refusals would move the next index back and forth.
"""

from __future__ import annotations

from collections import deque

from msgspec import Struct, field

from tallystick_node.consensus.limits import SEND_WINDOW_BYTES, SEND_WINDOW_TIMEOUT_S


class SendWindow(Struct):
    """Entries that were sent to a peer and not acknowledged.

    Attributes:
        probing: the peer's log is not known yet.
        last_sent_s: time of the last message.
    """

    probing: bool = False
    last_sent_s: float = 0.0
    _sent: deque[tuple[int, int]] = field(default_factory=deque)
    """Last index and size of each message with entries."""
    _used_bytes: int = 0
    _answered_s: float = 0.0
    _heartbeat_index: int | None = None
    """Index that the answer to a heartbeat confirms, if one was sent after all entries."""

    def sent(self, last_index: int, size_bytes: int, now_s: float) -> None:
        """Add a message with entries."""
        if not self._sent:
            self._answered_s = now_s
        self._sent.append((last_index, size_bytes))
        self._used_bytes += size_bytes
        self._heartbeat_index = None

    def heartbeat_sent(self, prev_index: int, now_s: float) -> None:
        """Record a heartbeat that was sent because the window is full."""
        self.last_sent_s, self._heartbeat_index = now_s, prev_index

    def drop_lost(self, index: int) -> None:
        """Remove all messages if this index is the answer to a heartbeat that was sent after them.

        Answers arrive in order, so the missing ones were lost. They use a link of their own, which may have been down
        while the link to the peer was not.
        """
        if index == self._heartbeat_index:
            self._clear()

    def acknowledged(self, index: int, now_s: float) -> None:
        """Remove the messages up to this index, which the peer has on disk."""
        self.probing = False
        self._answered_s = now_s
        while self._sent and self._sent[0][0] <= index:
            self._used_bytes -= self._sent.popleft()[1]
        self.drop_lost(index)

    def is_full(self, now_s: float) -> bool:
        """Whether to wait for an answer. After a long silence, sent entries count as lost.

        The timeout is long, so that a slow peer does not get the same entries repeatedly.
        """
        if self._sent and now_s - self._answered_s >= SEND_WINDOW_TIMEOUT_S:
            self._clear()
        return bool(self._sent) if self.probing else self._used_bytes >= SEND_WINDOW_BYTES

    def _clear(self) -> None:
        self._sent.clear()
        self._used_bytes = 0
