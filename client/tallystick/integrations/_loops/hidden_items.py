"""Notice that a turn without a key is for an item that only its tools or the inside of its context show.

Within one execution, such turns can be compared in full. Across executions, only digests of their names and ids can.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from tallystick._model.digests import digest_of
from tallystick._model.outline import SCALARS
from tallystick.integrations._loops.agent_context import data_digest, package_of
from tallystick.runs.own_objects import names_in
from tallystick.runs.scope import Scope

_COMPARED_INPUTS: Final = 32
"""A turn is compared with the last turns that had so many different inputs. Their objects stay in memory for that."""


class HiddenItems:
    """The objects and variables that the last turns of one agent had beside their inputs."""

    def __init__(self) -> None:
        self._by_input: OrderedDict[str, dict[str, tuple[object, str]]] = OrderedDict()

    def has_other_item(self, scope: Scope, input_digest: str, values: Mapping[str, object]) -> bool:
        """Take a turn, and return whether the last one with its input had other objects with other data."""
        now = {key: (value, data_digest(value, scope, is_whole=True)) for key, value in values.items()}
        before = self._by_input.pop(input_digest, {})
        self._by_input[input_digest] = now
        if len(self._by_input) > _COMPARED_INPUTS:
            self._by_input.popitem(last=False)
        return any(now[key][0] is not before[key][0] and now[key][1] != before[key][1] for key in now.keys() & before)


def names_by_topic(scope: Scope, values: Mapping[str, object]) -> dict[str, list[str]]:
    """Return the names and ids in the variables of a turn's tools, as topics of `Series`."""
    found, package = {}, package_of(scope)
    for key, value in values.items():
        with suppress(Exception):  # Another thread is changing an object, or a proxy refuses to be read.
            names = [str(value)] if isinstance(value, SCALARS) else names_in(value, package)
            if names and not isinstance(value, bool):
                found[f"bound to {digest_of(key)}"] = names
    return found
