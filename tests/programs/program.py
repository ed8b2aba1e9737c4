"""Programs as trees: how a seed makes one, how it is printed, and which smaller ones there are."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, replace
from random import Random

STEPS = ("plain", "retried", "keyed", "once", "once_unkeyed", "state")
WAITS = ("sleep", "long_sleep", "receive", "receive_with_timeout")
"""Only workflows make these calls."""
_CALLS_OF_RUNS = (*STEPS, "ask", "ask_with_timeout")
CALLS = (*_CALLS_OF_RUNS, *WAITS)

ROUNDS = 2
"""The rounds of each loop. At most two loops are nested."""

_KINDS = {
    "call": 10,
    "try": 4,
    "finally": 1,
    "if": 2,
    "loop": 1,
    "done": 3,
    "gather": 1,
    "race": 2,
    "child": 1,
    "equal_child": 1,
    "nested": 1,
}
_CALL_WEIGHTS = (6, 1, 1, 1, 1, 2, 1, 2)
_WAITS_SHARE = 0.5
_DEPTH = 3
_CALLS_MOST = 5


@dataclass(frozen=True, slots=True)
class Statement:
    """A call, or a statement with blocks. `execution.py` gives each kind its meaning.

    Attributes:
        number: unique in its program. It stays when the program shrinks, and so do the answers of the services.
        takes_last: the outcome of the statement before it is an argument. Otherwise calls of one kind are equal.
        extra: more text for its argument, in which `{site}` and `{last}` are filled in.
    """

    number: int
    kind: str
    blocks: tuple[Block, ...] = ()
    takes_last: bool = False
    extra: str = ""


Block = tuple[Statement, ...]


def generate(seed: int) -> Block:
    """Return the program of a seed."""
    return _Generator(Random(f"program {seed}")).block(0, most=3)


def generate_workflow(seed: int) -> Block:
    """Return the program of a seed, with waits in the place of some calls that are in no step or child."""
    rng = Random(f"waits {seed}")

    def with_waits(each: Statement) -> Statement:
        if each.kind in CALLS:
            may_change = not each.kind.startswith("once")
            return replace(each, kind=rng.choice(WAITS)) if may_change and rng.random() < _WAITS_SHARE else each
        if each.kind in ("child", "equal_child", "nested"):
            return each
        return replace(each, blocks=tuple(tuple(map(with_waits, inner)) for inner in each.blocks))

    return tuple(map(with_waits, generate(seed)))


class _Generator:
    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._numbers = itertools.count(1)
        self._calls = 0
        self._rounds = 1
        """How often the statement that is being made will be executed."""

    def block(self, depth: int, most: int = 2) -> Block:
        count = self._rng.randint(most // 2, most)
        return tuple(self._statement(depth) for at in range(count) if not at or self._calls < _CALLS_MOST)

    def _call(self, kind: str = "") -> Statement:
        self._calls += self._rounds
        kind = kind or self._rng.choices(_CALLS_OF_RUNS, _CALL_WEIGHTS)[0]
        return Statement(next(self._numbers), kind, takes_last=self._rng.random() < 0.4)

    def _competitor(self) -> Statement:
        if self._rng.random() < 0.3:
            return Statement(next(self._numbers), self._rng.choice(("child", "nested")), ((self._call(),),))
        return self._call()

    def _statement(self, depth: int) -> Statement:
        rng, (kind,) = self._rng, self._rng.choices(list(_KINDS), list(_KINDS.values()))
        if kind == "call" or depth == _DEPTH or self._calls >= _CALLS_MOST:
            return self._call()
        number, outer_rounds = next(self._numbers), self._rounds
        if kind in ("loop", "done"):
            if outer_rounds > ROUNDS:
                return self._call()
            self._rounds *= ROUNDS
        if kind == "race":
            blocks = [(self._competitor(),) for _ in range(rng.randint(2, 3))]
        else:
            blocks = [self.block(depth + 1) for _ in range(2 if kind in ("try", "finally", "if", "gather") else 1)]
        if kind == "done":
            if blocks[0][-1].kind == "done":  # a call after an inner loop still belongs to the outer item
                blocks[0] += (self._call(),)
            blocks.append((self._call(rng.choice(("once", "once", "once_unkeyed"))),))
        if kind == "try" and rng.random() < 0.2:
            blocks[1] += (Statement(next(self._numbers), rng.choice(("raise", "raise_own"))),)
        self._rounds = outer_rounds
        return Statement(number, kind, tuple(blocks))


def text(block: Block, indent: str = "") -> str:
    """Return a program for people. The blocks of one statement are separated by `--`."""
    lines = []
    for each in block:
        lines.append(f"{indent}{each.kind}{'(last)' if each.takes_last else ''}  #{each.number}\n")
        lines.append(f"{indent}--\n".join(text(inner, f"{indent}    ") for inner in each.blocks))
    return "".join(lines)


def smaller(block: Block) -> Iterator[Block]:
    """Yield the programs that lack one statement, or have a block in its place."""
    for at, each in enumerate(block):
        before, after = block[:at], block[at + 1 :]
        yield before + after
        for place, inner in enumerate(each.blocks):
            yield before + tuple(kept for kept in inner if kept.kind not in ("raise", "raise_own")) + after
            if each.kind != "race" and (each.kind, place) != ("done", 1):
                for shrunk in smaller(inner):
                    blocks = (*each.blocks[:place], shrunk, *each.blocks[place + 1 :])
                    yield (*before, replace(each, blocks=blocks), *after)
