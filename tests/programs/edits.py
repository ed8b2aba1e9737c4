"""Edits that change the calls of a program, and the check that they repeat no effect.

`process.py` has the edits that must change nothing: a comment and an optional parameter.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from random import Random

from tests.programs.program import CALLS, ENTERED, Block, Statement
from tests.programs.reference import Broken
from tests.programs.world import World


def with_payments(program: Block) -> Block:
    """Follow each plain step by an effect that takes its answer. Calls get their site, so that a repeat shows."""

    def extended(each: Statement) -> Block:
        if each.kind == "plain":
            return replace(each, extra="{site}"), Statement(100 + each.number, "keyed", takes_last=True, extra="{site}")
        if each.kind in ENTERED:
            return (replace(each, extra="{site}{last}" if each.number % 2 else "{site}"),)
        return (replace(each, extra="{site}") if each.kind in CALLS else each,)

    return _mapped(program, lambda block: tuple(new for each in block for new in extended(each)))


def edited(program: Block, rng: Random) -> Block:
    """Change the arguments of some plain steps, or reorder the statements of all blocks."""

    def reworded(block: Block) -> Block:
        return tuple(
            replace(each, extra="{site}new") if each.kind == "plain" and rng.random() < 0.7 else each for each in block
        )

    def reordered(block: Block) -> Block:
        return tuple(rng.sample(block, len(block)))

    return _mapped(program, reworded if rng.random() < 0.6 else reordered)


def with_patches(program: Block, rng: Random) -> Block:
    """Put a new effect behind `patched` in front of some statements.

    It puts none into code that gets cut off. `patched` waits, so a replay could be cut off before a stored effect.
    """

    def patched(each: Statement) -> Block:
        kept = {"task_group": len(each.blocks), "wait_for": 1}.get(each.kind, 0)
        each = replace(each, blocks=(*each.blocks[:kept], *(with_patches(inner, rng) for inner in each.blocks[kept:])))
        if each.kind in ("raise", "raise_own") or each.kind.startswith("once") or rng.random() < 0.5:
            return (each,)
        effect = Statement(400 + each.number, "keyed", extra="{site}")
        return Statement(200 + each.number, "patched", ((effect,),)), each

    return tuple(new for each in program for new in patched(each))


def check_repeats(world: World) -> None:
    """Raise `Broken` if an effect got a second key, or a step ran again after the program had its outcome.

    The journal lets a step without a key be replaced if it has only handled an error.
    """
    for site, effects in world.effects.items():
        is_repeated = any(each.is_repeat for each in effects) and site not in world.in_handlers
        if is_repeated or len({each.key for each in effects}) > 1:
            raise Broken(f"repeat: {site} happened twice")


def _mapped(block: Block, change: Callable[[Block], Block]) -> Block:
    return change(tuple(replace(each, blocks=tuple(_mapped(inner, change) for inner in each.blocks)) for each in block))
