"""Edits that change the calls of a program, and the check that they repeat no effect in silence.

`process.py` has the edits that must change nothing: a comment and an optional parameter.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import combinations
from random import Random

from tallystick import Invalid
from tests.programs.program import Block, Statement, text
from tests.programs.reference import Broken
from tests.programs.world import World

_ENTERED = ("nested", "child", "equal_child")
_EFFECTS = ("keyed", "once", "once_unkeyed")


def with_payments(program: Block) -> Block:
    """Follow each plain step by an effect that takes its answer. Effects get their site, so that a repeat shows."""

    def extended(each: Statement) -> Block:
        if each.kind == "plain":
            return each, Statement(100 + each.number, "keyed", takes_last=True, extra="{site}")
        if each.kind in _ENTERED:
            return (replace(each, extra="{site}{last}" if each.number % 2 else "{site}"),)
        return (replace(each, extra="{site}") if each.kind == "keyed" else each,)

    return _mapped(program, lambda block: tuple(new for each in block for new in extended(each)))


def edited(program: Block, rng: Random) -> Block:
    """Change the arguments of some plain steps, or reorder the statements of all blocks."""

    def reworded(block: Block) -> Block:
        return tuple(
            replace(each, extra="new") if each.kind == "plain" and rng.random() < 0.7 else each for each in block
        )

    def reordered(block: Block) -> Block:
        """No stored fact says where a block of `done()` ends, so a call that moves across one is not watched."""
        return block if "done" in text(block) else tuple(rng.sample(block, len(block)))

    return _mapped(program, reworded if rng.random() < 0.6 else reordered)


def check_repeats(program: Block, world: World, *, is_workflow: bool) -> None:
    """Raise `Broken` if an effect got a second key with no alarm before it. A strict workflow must not get that far."""
    watched = set(_watched(program, is_workflow=is_workflow))
    for site, (first, *later) in world.effects.items():
        for effect in later:
            if effect.key == first.key:
                continue
            if effect.kind == "once" or (site.partition(".")[0] in watched and not effect.follows_alarm):
                raise Broken(f"silent: {site} happened twice without a warning")
            if is_workflow and "child" not in effect.agent:
                raise Broken(f"strict: {site} happened twice")


def is_due_refusal(error: BaseException | None, earlier: Block, program: Block, world: World) -> bool:
    """Return whether a strict run has rightly refused an edit that moves a call of a step in front of its question.

    That call must be an effect, or have failed, so that its error has led past the question.
    """
    if not (isinstance(error, Invalid) and "no longer reaches the question" in str(error)):
        return False
    moved = _calls_before_questions(program) - _calls_before_questions(earlier)
    failed = {site.partition(".")[0] for site, effects in world.effects.items() if effects[-1].has_failed}
    return any(kind in _EFFECTS or f"s{number}" in failed for kind, number, _ in moved)


def _calls_before_questions(program: Block) -> set[tuple[str, int, int]]:
    steps = (each for each in _statements(program) if each.kind == "nested")
    pairs = (pair for step in steps for pair in combinations(_statements(step.blocks[0]), 2))
    return {(one.kind, one.number, other.number) for one, other in pairs if other.kind.startswith("ask")}


def _statements(block: Block) -> Iterator[Statement]:
    for each in block:
        yield each
        for inner in each.blocks:
            yield from _statements(inner)


def _watched(block: Block, *, is_workflow: bool) -> Iterator[str]:
    """Yield the statements that are in no block of `done()`. A workflow stores that answer, so it watches all."""
    for each in block:
        yield f"s{each.number}"
        for inner in each.blocks if is_workflow or each.kind != "done" else ():
            yield from _watched(inner, is_workflow=is_workflow and "child" not in each.kind)


def _mapped(block: Block, change: Callable[[Block], Block]) -> Block:
    return change(tuple(replace(each, blocks=tuple(_mapped(inner, change) for inner in each.blocks)) for each in block))
