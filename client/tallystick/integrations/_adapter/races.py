"""Count loops across races. A replay may cancel a loser just before or just after the start of its loop.

The race isn't part of a loop's identity, so that a deploy can add a deadline to a turn that has begun.
"""

from __future__ import annotations

from tallystick._model.digests import digest_of
from tallystick.errors import Invalid
from tallystick.runs.notes import BEGUN, WINNER
from tallystick.runs.races.contestants import Contestant, contestants_in
from tallystick.runs.scope import Scope


def take_count(scope: Scope, digest: str, contestants: tuple[Contestant, ...]) -> int:
    """Return the count of the next loop, or 0 if its loser hadn't come so far before, and so can make no call."""
    notes, running = scope.run.replay.notes, [each for each in contestants if not each.is_stopped]
    races = [each.race for each in running]
    for each in contestants_in(scope):
        each.loops.add(digest)
    while True:
        note = notes.get(BEGUN, key := _note_key(scope, digest))
        stored = note.value["races"] if note else []
        if not any(each in scope.asked and each not in races for each in stored):
            break
        scope.counts.next(digest)  # Its race has ended without it this time.
    if any(each.has_lost and each.race not in stored for each in running):
        return 0
    if races != stored:
        notes.replace(BEGUN, key, {"races": races})
    return scope.counts.next(digest)


def check_race(scope: Scope, digest: str, name: str, contestants: tuple[Contestant, ...]) -> None:
    """Raise `Invalid` if a loop with a key has changed places with one in a parallel race, and so would run again."""
    notes, own = scope.run.replay.notes, {each.race for each in contestants_in(scope)}
    note = notes.get(BEGUN, _note_key(scope, digest))
    if not (contestants and note and (others := set(note.value["races"]) - own)):
        return
    winners = [notes.get(WINNER, each.race) for each in contestants if not (each.has_lost or each.is_stopped)]
    was_for_others = any(each and digest not in each.value.get("loops", [digest]) for each in winners)
    if was_for_others or not others.isdisjoint(scope.order.open_races):
        raise Invalid(
            f"agent {name!r} is run in another race than before, so its turn could happen twice. In parallel tasks, "
            "give each race a different key, as in agent.first(key, ...). Keep the races of stored runs unchanged",
            metadata={"field": "key", "loop": name},
        )


def _note_key(scope: Scope, digest: str) -> str:
    return digest_of(["races", scope.id, digest, scope.counts.lowest_free(digest)])
