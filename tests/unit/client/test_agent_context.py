"""Which changes to an agent's context can hold a run, and which only give it a warning."""

from dataclasses import dataclass, field
from functools import cached_property
from queue import Queue

import pytest
from pydantic import BaseModel, PrivateAttr

from tallystick.integrations._loops.agent_context import snapshot


class Cart:
    __slots__ = ("items",)

    def __init__(self):
        self.items = []


class Basket:
    def __init__(self):
        self._items = []


class Profile(BaseModel):
    name: str | None = None
    _cache: dict = PrivateAttr(default_factory=dict)


@dataclass
class Dependencies:
    cart: Cart = field(default_factory=Cart)
    profile: Profile = field(default_factory=Profile)
    basket: Basket = field(default_factory=Basket)
    pool: Queue = field(default_factory=Queue)
    client: object = None

    @cached_property
    def settings(self):
        return {"a": 1}


@pytest.mark.parametrize(
    ("kind", "change", "holds", "warns"),
    [
        (Cart, lambda it: it.items.append(1), True, True),
        (Dependencies, lambda it: setattr(it.profile, "name", "Ann"), True, True),
        (Dependencies, lambda it: it.cart.items.append(1), False, True),
        (Dependencies, lambda it: it.basket._items.append(1), False, True),
        (Dependencies, lambda it: setattr(it.pool, "_uses", 1), False, False),
        (Dependencies, lambda it: it.profile._cache.update(a=1), False, True),
        (Dependencies, lambda it: setattr(it, "client", object()), False, False),
        (Dependencies, lambda it: it.settings, False, False),
    ],
)
def test_a_snapshot_distinguishes_data_from_caches_and_clients(kind, change, holds, warns):
    before = snapshot(context := kind())
    change(context)
    after = snapshot(context)
    assert (after.data != before.data, after.whole != before.whole) == (holds, warns)
    assert snapshot(kind()) == before
