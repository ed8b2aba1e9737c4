"""The parameter `state` of a step: the agent's state, and the operations that store its changes."""

from __future__ import annotations

from typing import Final, cast

from tallystick import ops
from tallystick._model.json import JSON, decode, encode
from tallystick._model.log import Operation
from tallystick.errors import Invalid, Reason
from tallystick.history.diff import diff, same
from tallystick.history.diff_operations import MUTATION_OPERATIONS, cost_bytes, operations
from tallystick.runs.calls import STATE
from tallystick.runs.state_copy import SpareCopies, StateCopy
from tallystick.runs.values import Types, to_json
from tallystick.schemas.pydantic_models import Model
from tallystick.schemas.unknown_fields import keep_unknown_fields, keep_unread_fields
from tallystick.secrets.guard import Guard

STEP_OPERATIONS: Final = 10_000
"""Maximum number of operations in the change of a step. Every node that knows such changes accepts that many."""


class StepState:
    """The agent's state for one attempt at a step: a dict, or the type of the annotation. `stored` is never changed.

    Args:
        spare: one dict for all steps of a run, in which each leaves copies for the next.

    Raises:
        Invalid: the state does not fit the annotation.
    """

    def __init__(self, stored: JSON, types: Types, spare: SpareCopies | None = None) -> None:
        self._stored = stored
        self._copy = StateCopy(stored, {} if spare is None else spare) if types.is_json(STATE) else None
        self.value: Final = self._copy.value if self._copy else _typed(stored, types)
        self._before = stored if self._copy else to_json(self.value)

    def operations(self, guard: Guard | None = None) -> list[Operation]:
        """Return the operations for the changes of `value`. Fields that its type does not know stay as they are."""
        after = self._copy.finish() if self._copy else self._typed_json(guard)
        made = operations(self._stored, diff(self._stored, after))
        if len(made) <= MUTATION_OPERATIONS:
            return made
        whole = [ops.replace(after)]
        return made if len(made) <= STEP_OPERATIONS and cost_bytes(made) < cost_bytes(whole) else whole

    def _typed_json(self, guard: Guard | None) -> JSON:
        after = to_json(self.value)
        if same(self._before, after):
            return self._stored
        if guard is not None and not isinstance(self.value, dict):  # the next step needs the same types
            after = guard.redaction.value(after, keep_types=True)
        if hasattr(self.value, "model_dump"):
            return keep_unknown_fields(self._stored, after, [cast("type[Model]", type(self.value))])
        return keep_unread_fields(self._stored, self._before, after)


def _typed(stored: JSON, types: Types) -> object:
    try:
        return types.validate(STATE, decode(encode(stored)))
    except ValueError as error:
        raise Invalid(
            f"the agent's state does not fit the annotation of `state`: {error!s:.300}",
            reason=Reason.SCHEMA_VIOLATION,
        ) from error
