"""Cluster time: one time for all nodes, from the clocks of a majority of the voters.

The leader compares the voters' wall clocks, and advances cluster time by its own monotonic clock, which no
administrator or time server sets. Followers advance the time that the leader sent last, and a new leader continues from
there. So a single wrong wall clock has no effect, and a slow drift is followed without a step.

The monotonic clock of a frozen machine may stand still. Its node is then behind, and a timer that it started would end
early on the others. So a leader also catches up with the time that its followers have counted, and passes its time on
with each read that it confirms. After such a read, a node is not behind any node of the majority that answered.

All times are seconds. `now_s` is this node's monotonic clock; the others are Unix time.
`ClusterTime` computes without reading a clock, and `ClusterClock` gives it the readings of this node and its peers.
"""

from __future__ import annotations

import logging
import math
import statistics
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from msgspec import Struct

from tallystick._generated.peer_pb2 import Clocks, RaftMessage
from tallystick_node.consensus.limits import (
    CLOCKS_AGREE_S,
    DISPUTE_WAIT_S,
    FIRST_TIME_S,
    JUMP_WAIT_S,
    READING_AGE_S,
    ROUND_TRIP_S,
    SLEW,
)

log = logging.getLogger(__name__)

CLOCK_SKEW: Final = "CLOCK_SKEW"
"""Alarm: this node's wall clock is far from cluster time."""
CLOCKS_DISAGREE: Final = "CLOCKS_DISAGREE"
"""Alarm of a leader: no majority of the voters' clocks agrees, so retention removes nothing by age."""
CLOCK_JUMP: Final = "CLOCK_JUMP"
"""Alarm: the clocks of a majority jumped, so removal by age is paused for an hour."""

_COMPARE_EVERY_S: Final = 0.1
_ROUNDING_S: Final = 0.002
"""Messages have whole milliseconds, so a follower can seem to be this far ahead of its leader."""


class Reading(Struct, frozen=True):
    """Clock readings in the answer of another voter.

    Attributes:
        sent_s, received_s: this node's monotonic clock at the request and at the answer.
        wall_s: the voter's wall clock at some moment between the two.
        cluster_s: cluster time on the voter at that moment, or None if it knew none.
        waits_s: remaining pause of removal by age on the voter.
    """

    sent_s: float
    received_s: float
    wall_s: float
    cluster_s: float | None = None
    waits_s: float = 0.0

    @property
    def middle_s(self) -> float:
        """Estimated time of the reading. The error is at most half of the round trip."""
        return (self.sent_s + self.received_s) / 2

    @property
    def least_offset_s(self) -> float:
        """The voter's cluster time minus this node's monotonic clock, at the least."""
        return -math.inf if self.cluster_s is None else self.cluster_s - self.received_s

    def is_usable(self, now_s: float) -> bool:
        """Return whether the reading is recent and precise enough."""
        return now_s - self.received_s <= READING_AGE_S and 0 <= self.received_s - self.sent_s <= ROUND_TRIP_S


def agreed_offset(offsets_s: Sequence[float], voters: int) -> float | None:
    """Return the median of the clocks if a majority of all voters is near it, else None.

    While a majority of the clocks is right, the median lies between two right ones, whatever the others show.
    """
    median = statistics.median(offsets_s)
    near = sum(abs(offset - median) <= CLOCKS_AGREE_S for offset in offsets_s)
    return median if 2 * near > voters else None


class ClusterTime:
    """Cluster time as computed by one node.

    Attributes:
        is_disputed: this leader knows the clocks of a majority, and they do not agree.
    """

    def __init__(self, jump_wait_s: float = JUMP_WAIT_S) -> None:
        self._jump_wait_s = jump_wait_s
        self.offset_s: float | None = None
        """Cluster time minus this node's monotonic clock, or None if unknown."""
        self._adjusted_s = 0.0
        self._waits_until_s = -math.inf
        self.is_disputed = False

    def at(self, now_s: float) -> float | None:
        """Return cluster time, or None if unknown."""
        return None if self.offset_s is None else now_s + self.offset_s

    def waits_s(self, now_s: float) -> float:
        """Return the remaining pause of removal by age."""
        return max(0.0, self._waits_until_s - now_s)

    def follow(self, now_s: float, leader_s: float, waits_s: float) -> None:
        """Take the time from a leader's message.

        It is outdated by the transmission time. So of two messages, the one with the later time is more precise, and
        cluster time is set back only slowly.
        """
        offset_s = leader_s - now_s
        if self.offset_s is not None and abs(offset_s - self.offset_s) <= CLOCKS_AGREE_S:
            offset_s = max(offset_s, self.offset_s - SLEW * (now_s - self._adjusted_s))
        self.offset_s, self._adjusted_s = offset_s, now_s
        self._waits_until_s = now_s + waits_s
        self.is_disputed = False

    def is_contradicted(self, reading: Reading) -> bool:
        """Return whether a voter's clocks suggest that this node's monotonic clock has stood still."""
        offset_s = self.offset_s
        return offset_s is not None and (
            reading.least_offset_s > offset_s + _ROUNDING_S
            or reading.wall_s - reading.received_s > offset_s + CLOCKS_AGREE_S
        )

    def lead(self, now_s: float, wall_s: float, readings: Collection[Reading], voters: int) -> None:
        """On the leader: compare the clocks and adjust cluster time.

        Args:
            wall_s: wall clock of this node.
            readings: the newest one of each other voter.
            voters: number of voters, this node included.
        """
        usable = [reading for reading in readings if reading.is_usable(now_s)]
        offsets = [wall_s - now_s, *(reading.wall_s - reading.middle_s for reading in usable)]
        agreed = agreed_offset(offsets, voters)
        self.is_disputed = agreed is None and 2 * len(offsets) > voters
        counted = [reading.cluster_s - reading.middle_s for reading in usable if reading.cluster_s is not None]
        if self.offset_s is None and counted:  # this node has just started, and the others know the time
            self.offset_s, self._adjusted_s = max(counted), now_s
            self._wait(now_s, max(reading.waits_s for reading in usable))
        recent = [reading.least_offset_s for reading in readings if now_s - reading.received_s <= READING_AGE_S]
        self._catch_up(recent, agreed, offsets)
        if agreed is None:
            self._wait(now_s, DISPUTE_WAIT_S)
        else:
            self._approach(now_s, agreed, counted)

    def _catch_up(self, counted: Sequence[float], agreed: float | None, walls: Sequence[float]) -> None:
        """Step forward to the latest time that a follower has counted, but not past all wall clocks that agree.

        So a follower whose monotonic clock runs fast cannot take the cluster with it. One that is far ahead has missed
        a jump, and doesn't count.
        """
        if self.offset_s is None:
            return
        far_s = (self.offset_s if agreed is None else agreed) + CLOCKS_AGREE_S
        latest_s = max((each for each in counted if each <= far_s), default=-math.inf)
        if agreed is not None:
            latest_s = min(latest_s, max(each for each in walls if each <= far_s))
        if latest_s > self.offset_s + _ROUNDING_S:
            self.offset_s = latest_s

    def _approach(self, now_s: float, agreed: float, counted: Sequence[float]) -> None:
        """Move cluster time slowly towards the agreed clocks, or at once after a jump."""
        offset_s = agreed if self.offset_s is None else self.offset_s
        if abs(offset_s - agreed) > CLOCKS_AGREE_S:
            # If the cluster time of others fits the clocks, this node was suspended, or its last message was late.
            offset_s = min(counted, key=lambda other: abs(other - agreed), default=offset_s)
        if abs(offset_s - agreed) > CLOCKS_AGREE_S:
            offset_s = agreed
            self._wait(now_s, self._jump_wait_s)
        most_s = SLEW * max(0.0, now_s - self._adjusted_s)
        self.offset_s = offset_s + min(max(agreed - offset_s, -most_s), most_s)
        self._adjusted_s = now_s

    def _wait(self, now_s: float, seconds: float) -> None:
        self._waits_until_s = max(self._waits_until_s, now_s + seconds)


class ClusterClock:
    """Cluster time of one node.

    The node's own wall clock is used until cluster time is known, and while the leader is of a version without it.

    Args:
        steady_s: returns monotonic seconds, preferably including the time that the machine sleeps.
        wall_ms: returns the machine's wall clock, as Unix time in milliseconds.
        jump_wait_s: pause of removal by age after a jump.
    """

    def __init__(
        self, steady_s: Callable[[], float], wall_ms: Callable[[], int], *, jump_wait_s: float = JUMP_WAIT_S
    ) -> None:
        self._steady_s = steady_s
        self._wall_ms = wall_ms
        self._time = ClusterTime(jump_wait_s)
        self._readings: dict[str, Reading] = {}
        self._compared_s = 0.0
        self._has_compared = False
        """Whether a majority has answered this leader. Before that its time may be outdated, so it is not sent."""
        self._leads_since_s: float | None = None
        self._answers_ms = 0
        self._alarms: Mapping[str, str] = {}

    # For the node.

    def unix_ms(self) -> int:
        """Return the time for timestamps: cluster time, or this node's wall clock until that is known.

        It is never before 1970, since timestamps are unsigned, and 0 stands for an unknown time.
        """
        cluster_s = self._time.at(self._steady_s())
        return max(1, self._wall_ms() if cluster_s is None else round(cluster_s * 1000))

    def removal_unix_ms(self) -> int | None:
        """Return the time from which removal computes ages, or None while removal by age must wait."""
        now_s = self._steady_s()
        return None if self._time.waits_s(now_s) or self._time.at(now_s) is None else self.unix_ms()

    @property
    def offset_ms(self) -> int:
        """Difference between this node's wall clock and cluster time; positive if the clock is ahead."""
        return self._wall_ms() - self.unix_ms() if self.is_known else 0

    @property
    def alarms(self) -> dict[str, str]:
        """Active clock alarms by code, each with its reason."""
        alarms = {}
        offset_s, waits_s = self.offset_ms / 1000, self._time.waits_s(self._steady_s())
        if abs(offset_s) > CLOCKS_AGREE_S:
            way = "ahead of" if offset_s > 0 else "behind"
            alarms[CLOCK_SKEW] = (
                f"this node's clock is {_duration(abs(offset_s))} {way} the clocks of a majority; correct it"
            )
        if self._time.is_disputed:
            alarms[CLOCKS_DISAGREE] = (
                "the nodes' clocks differ, and no majority agrees; retention removes nothing by age until "
                "one does. Check the clocks"
            )
        if waits_s > DISPUTE_WAIT_S:
            alarms[CLOCK_JUMP] = (
                "the clocks of a majority jumped; retention removes nothing by age for "
                f"{_duration(waits_s)}. Check the clocks"
            )
        return alarms

    def log_alarms(self) -> None:
        """Log each alarm when it begins and when it ends."""
        before, self._alarms = self._alarms, self.alarms
        for code, why in self._alarms.items():
            if code not in before:
                log.warning(why, extra={"event": code.lower(), "offset_ms": self.offset_ms})
        for code in before:
            if code not in self._alarms:
                log.info("the clocks agree again", extra={"event": "clock_alarm_ended", "alarm": code})

    # For consensus.

    @property
    def is_known(self) -> bool:
        """Whether cluster time is known."""
        return self._time.offset_s is not None

    @property
    def may_begin(self) -> bool:
        """Whether a new leader can propose commands: it knows the time, or has waited long enough for it."""
        since_s = self._leads_since_s
        return self.is_known or (since_s is not None and self._steady_s() - since_s >= FIRST_TIME_S)

    def is_far_off(self, unix_ms: int) -> bool:
        """Return whether a timestamp is too far from cluster time for the log. 0, an unknown time, is not."""
        return bool(unix_ms) and self.is_known and abs(unix_ms - self.unix_ms()) > CLOCKS_AGREE_S * 1000

    def stamp(self, message: RaftMessage) -> None:
        """Add this node's clock readings to an append_entries, or to the answer to one."""
        if message.HasField("append_entries"):
            self.stamp_as_leader(message.append_entries.clocks)
        elif message.HasField("append_reply"):
            self._read_into(message.append_reply.clocks, self._steady_s(), self._answers_ms)

    def stamp_as_leader(self, clocks: Clocks) -> None:
        """Fill in the clock readings of a message to a follower."""
        now_s = self._steady_s()
        self._read_into(clocks, now_s, max(1, int(now_s * 1000)))  # 0 stands for no reading
        if not self._has_compared:
            clocks.cluster_unix_ms = 0

    def follow(self, message: RaftMessage) -> None:
        """Take cluster time from an append_entries of the current leader."""
        clocks = message.append_entries.clocks
        self._readings.clear()  # the monotonic clock may stop before this node leads again, and they would look recent
        self._has_compared = False
        self._leads_since_s = None
        self._answers_ms = clocks.sent_ms
        if clocks.cluster_unix_ms:
            cluster_s, waits_s = clocks.cluster_unix_ms / 1000, clocks.removal_waits_ms / 1000
            self._time.follow(self._steady_s(), cluster_s, waits_s)

    def on_confirmed(self, clocks: Clocks) -> None:
        """Take cluster time from the leader's answer to this node's read, unless this node is further already."""
        now_s, cluster_s = self._steady_s(), clocks.cluster_unix_ms / 1000
        if cluster_s > (self._time.at(now_s) or 0):
            self._time.follow(now_s, cluster_s, clocks.removal_waits_ms / 1000)

    def on_answer(self, node_id: str, message: RaftMessage) -> None:
        """On a leader: store the clock readings of a follower's answer."""
        clocks = message.append_reply.clocks
        if clocks.sent_ms:
            self._readings[node_id] = reading = Reading(
                clocks.sent_ms / 1000,
                self._steady_s(),
                clocks.wall_unix_ms / 1000,
                clocks.cluster_unix_ms / 1000 if clocks.cluster_unix_ms else None,
                clocks.removal_waits_ms / 1000,
            )
            if self._time.is_contradicted(reading):
                self._compared_s = -math.inf  # compare in this step, before the answer confirms a read

    def lead(self, node_id: str, voter_ids: Sequence[str]) -> None:
        """Compare the clocks regularly. Call this with each step of a leader."""
        now_s = self._steady_s()
        if self._leads_since_s is None:
            self._leads_since_s = now_s
        if self._has_compared and now_s - self._compared_s < _COMPARE_EVERY_S and self.is_known:
            return
        self._compared_s = now_s
        self._readings = {voter: reading for voter, reading in self._readings.items() if voter in voter_ids}
        self._readings.pop(node_id, None)
        self._has_compared = self._has_compared or 2 * (1 + len(self._readings)) > len(voter_ids)
        self._time.lead(now_s, self._wall_ms() / 1000, self._readings.values(), len(voter_ids))

    def _read_into(self, clocks: Clocks, now_s: float, sent_ms: int) -> None:
        cluster_s = self._time.at(now_s)
        clocks.cluster_unix_ms = 0 if cluster_s is None else max(0, round(cluster_s * 1000))
        clocks.wall_unix_ms = max(0, self._wall_ms())
        clocks.removal_waits_ms = round(self._time.waits_s(now_s) * 1000)
        clocks.sent_ms = sent_ms


def _duration(seconds: float) -> str:
    for unit_s, unit in ((86_400, "days"), (3600, "hours"), (60, "minutes")):
        if seconds >= 2 * unit_s:
            return f"{seconds / unit_s:.0f} {unit}"
    return f"{seconds:.0f} seconds"
