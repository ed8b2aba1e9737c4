"""Programs as trees: how a seed makes one, how it is printed, and which smaller ones there are."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from random import Random
from typing import Any

STEPS = ("plain", "retried", "keyed", "once", "once_unkeyed", "state")
WAITS = ("sleep", "long_sleep", "receive", "receive_with_timeout")
"""Only workflows make these calls."""
_CALLS_OF_RUNS = (*STEPS, "ask", "ask_with_timeout")
CALLS = (*_CALLS_OF_RUNS, *WAITS, "stalled")
"""`stalled` is `keyed` with a service that never answers, so it occurs only inside `wait_for`."""
ENTERED = ("nested", "child", "equal_child")

ROUNDS = 2
"""The rounds of each loop. At most two loops are nested."""

BASIC_KINDS = {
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
"""The weights of the statements that need no more of asyncio than `gather`."""
KINDS = BASIC_KINDS | {"wait": 2, "as_completed": 2, "wait_for": 2, "semaphore": 2, "task_group": 2, "thread": 2}
_PARALLEL = ("gather", "race", "wait", "as_completed", "semaphore", "task_group")
_CUT_CALLS = ("plain", "plain", "retried", "keyed", "once", "ask")
"""The calls in a `TaskGroup`. If it cuts one off, nothing of that call shows in the state or the inbox."""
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


def block_of(*statements: Any, numbers: Iterator[int] | None = None) -> Block:
    """Return the program of these statements. Each is a kind, or a kind followed by its blocks."""
    numbers = numbers or itertools.count(1)
    parts = [(each,) if isinstance(each, str) else each for each in statements]
    return tuple(
        Statement(next(numbers), kind, tuple(block_of(*inner, numbers=numbers) for inner in blocks))
        for kind, *blocks in parts
    )


def generate(seed: int, kinds: Mapping[str, int] = KINDS) -> Block:
    """Return the program of a seed."""
    return _Generator(Random(f"program {seed}"), kinds).block(0, most=3)


def generate_workflow(seed: int, kinds: Mapping[str, int] = KINDS) -> Block:
    """Return the program of a seed, with waits in the place of some calls that are in no step or child."""
    rng = Random(f"waits {seed}")

    def with_waits(each: Statement, waits: tuple[str, ...] = WAITS) -> Statement:
        if each.kind in CALLS:
            may_change = not each.kind.startswith("once")
            return replace(each, kind=rng.choice(waits)) if may_change and rng.random() < _WAITS_SHARE else each
        # A run refuses equal waits if a thread decides which of them comes first.
        if each.kind in (*ENTERED, "wait_for") or (each.kind in _PARALLEL and "thread" in text((each,))):
            return each
        waits = ("sleep", "long_sleep") if each.kind == "task_group" else waits
        return replace(each, blocks=tuple(tuple(with_waits(one, waits) for one in inner) for inner in each.blocks))

    return tuple(map(with_waits, generate(seed, kinds)))


class _Generator:
    def __init__(self, rng: Random, kinds: Mapping[str, int]) -> None:
        self._rng, self._kinds = rng, kinds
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
        if "thread" in self._kinds and self._rng.random() < 0.2:
            return Statement(next(self._numbers), "thread", ((self._call(),),))
        return self._call()

    def _limited(self) -> Statement:
        """Return what `wait_for` awaits."""
        call = self._call(self._rng.choice(("keyed", "stalled", "stalled")))
        is_nested = self._rng.random() < 0.3
        return Statement(next(self._numbers), "nested", ((self._call("keyed"), call),)) if is_nested else call

    def _blocks(self, kind: str, depth: int) -> list[Block]:
        rng = self._rng
        match kind:
            case "race":
                return [(self._competitor(),) for _ in range(rng.randint(2, 3))]
            case "wait" | "as_completed":
                return [*self._blocks("race", depth), self.block(depth) if kind == "wait" else (self._call(),)]
            case "wait_for":
                return [(self._limited(),), self.block(depth)]
            case "task_group":
                return [tuple(self._call(rng.choice(_CUT_CALLS)) for _ in range(rng.randint(1, 2))) for _ in range(2)]
            case "semaphore":
                return [self.block(depth) for _ in range(3)]
            case "thread":
                return [(self._call(),)]
        return [self.block(depth) for _ in range(2 if kind in ("try", "finally", "if", "gather") else 1)]

    def _statement(self, depth: int) -> Statement:
        rng, (kind,) = self._rng, self._rng.choices(list(self._kinds), list(self._kinds.values()))
        if kind == "call" or depth == _DEPTH or self._calls >= _CALLS_MOST:
            return self._call()
        number, outer_rounds = next(self._numbers), self._rounds
        if kind in ("loop", "done"):
            if outer_rounds > ROUNDS:
                return self._call()
            self._rounds *= ROUNDS
        blocks = self._blocks(kind, depth + 1)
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
            if (each.kind, place) == ("wait_for", 0):
                continue
            yield before + tuple(kept for kept in inner if kept.kind not in ("raise", "raise_own")) + after
            is_competitor = each.kind in ("wait", "as_completed") and place < len(each.blocks) - 1
            if not (each.kind == "race" or is_competitor) and (each.kind, place) != ("done", 1):
                for shrunk in smaller(inner):
                    blocks = (*each.blocks[:place], shrunk, *each.blocks[place + 1 :])
                    yield (*before, replace(each, blocks=blocks), *after)
