"""The shapes of the timeline. A mutation takes the space from its seq minus a half to its seq plus a half."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Final, Literal, NamedTuple

from tallystick import LeaseChange, StepStatus, Timeline, TimelineLease
from tallystick._model.step_names import readable_name
from tallystick_node.console.agent.log_reads import Head
from tallystick_node.console.formats import clock, holder, line

LANES: Final = ("Mutations", "Checkpoints", "Turns", "Steps", "Leases", "Branches")
Colour = Literal["link", "good", "warn", "bad", "muted"]

_LABEL_CHARS: Final = 60
_STEP_LOOKS: Final[dict[StepStatus, tuple[str, Colour]]] = {
    StepStatus.BEGUN: ("no result", "warn"),
    StepStatus.COMPLETED: ("completed", "good"),
    StepStatus.FAILED: ("failed", "bad"),
}


class Mark(NamedTuple):
    """A bar from `start` to `end`; or a pin at `start`, whose label may reach to `end`. A click selects `seq`."""

    lane: str
    start: float
    end: float
    seq: int
    colour: Colour
    label: str
    hint: str
    is_pin: bool = False


def marks_of(timeline: Timeline, head: Head) -> list[Mark]:
    """Return all shapes of a range."""
    checkpoints = [(each.seq, each.name, f"Checkpoint {each.name}") for each in timeline.checkpoints]
    forks = [(each.seq, each.branch, f"Branch {each.branch} begins") for each in timeline.forks]
    if (own := head.branch).parent and timeline.first_seq - 1 <= own.fork_seq <= timeline.last_seq:
        forks.append((own.fork_seq, f"from {own.parent}", f"This branch leaves {own.parent}"))
    return [
        *_mutations(timeline),
        *_pins("Checkpoints", checkpoints, timeline),
        *_turns(timeline),
        *_steps(timeline),
        *_leases(timeline),
        *_pins("Branches", sorted(forks), timeline),
        *_left_out(timeline),
    ]


def _mutations(timeline: Timeline) -> Iterator[Mark]:
    """A sample stands for the mutations since the one before it."""
    before = timeline.first_seq - 1
    for each in timeline.samples:
        seqs = f"{each.seq:,}" if each.seq == before + 1 else f"{before + 1:,} to {each.seq:,}, the last"
        hint = f"Seq {seqs} at {clock(each.time)}" + (f" by {line(each.actor, _LABEL_CHARS)}" if each.actor else "")
        yield Mark("Mutations", before + 0.5, each.seq + 0.5, each.seq, "link", "", hint)
        before = each.seq


def _pins(lane: str, pins: list[tuple[int, str, str]], timeline: Timeline) -> Iterator[Mark]:
    groups = [(seq, list(group)) for seq, group in itertools.groupby(pins, key=lambda pin: pin[0])]
    for index, (seq, group) in enumerate(groups):
        _, label, hint = group[-1]
        more = f" and {len(group) - 1} more" if len(group) > 1 else ""
        end = groups[index + 1][0] if index + 1 < len(groups) else timeline.last_seq + 0.5
        label = line(label, _LABEL_CHARS) + more
        yield Mark(lane, max(seq, 0.5), end, seq, "link", label, f"{line(hint)}{more} at seq {seq:,}", is_pin=True)


def _turns(timeline: Timeline) -> Iterator[Mark]:
    for turn, following in itertools.zip_longest(timeline.turns, timeline.turns[1:]):
        begun, last = turn.begun_seq, turn.ended_seq
        if last:
            yield Mark("Turns", begun - 0.5, last + 0.5, last, "muted", "", f"Turn from seq {begun:,} to {last:,}")
            continue
        # Of a partial list, the next turn may be missing.
        last = begun if "turns" in timeline.partial else following.begun_seq - 1 if following else timeline.last_seq
        hint = f"Turn from seq {begun:,}, not ended"
        yield Mark("Turns", begun - 0.5, last + 0.5, begun, "warn", "not ended", hint)


def _steps(timeline: Timeline) -> Iterator[Mark]:
    waiting = [each for each in timeline.open_steps if timeline.first_seq <= each.begun_seq <= timeline.last_seq]
    for step in dict.fromkeys((*timeline.steps, *waiting)):
        (words, colour), label = _STEP_LOOKS[step.status], line(readable_name(step.name), _LABEL_CHARS)
        last = step.ended_seq or step.begun_seq
        yield Mark("Steps", step.begun_seq - 0.5, last + 0.5, last, colour, label, f"Step {label}: {words}")


def _leases(timeline: Timeline) -> Iterator[Mark]:
    for change, following in itertools.zip_longest(timeline.leases, timeline.leases[1:]):
        if change.change is LeaseChange.ACQUIRED:
            yield _lease(change, following, timeline)


def _lease(acquired: TimelineLease, following: TimelineLease | None, timeline: Timeline) -> Mark:
    label = holder(acquired.holder, _LABEL_CHARS)
    hint = f"Lease {acquired.epoch} of {label}, acquired {clock(acquired.time)}"
    colour: Colour = "good"
    if following is not None and following.change is not LeaseChange.ACQUIRED:
        hint += f", {following.change} {clock(following.time)}"
        colour = "bad" if following.change is LeaseChange.EXPIRED else "muted"
    last = timeline.last_seq if following is None else following.seq
    seq = min(acquired.seq + 1, last)
    # A lease without a mutation is a thin bar before the gap, which is in the picture also at the end of the log.
    return Mark("Leases", min(acquired.seq + 0.5, last + 0.3), last + 0.5, seq, colour, label, hint)


def _left_out(timeline: Timeline) -> Iterator[Mark]:
    """Nodes give the newest changes of the lease and the first forks. The rest of these lanes must not look empty."""
    first, last = timeline.first_seq, timeline.last_seq
    if "leases" in timeline.partial and (end := timeline.leases[0].seq if timeline.leases else last) >= first:
        hint = f"Leases up to seq {end:,} are not shown. Zoom in on a part to see them."
        label = "not shown: zoom in"
        if not timeline.leases:
            label, hint = "not known", "The lease did not change here recently. Older changes were not searched."
        yield Mark("Leases", first - 0.5, end + 0.5, end, "warn", label, hint)
    if "forks" in timeline.partial and (start := timeline.forks[-1].seq) < last:
        hint = f"Branches after seq {start:,} are not shown. Zoom in on a part to see them."
        yield Mark("Branches", start + 0.5, last + 0.5, start + 1, "warn", "not shown: zoom in", hint)
