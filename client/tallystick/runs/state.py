"""The parameter `state` of a step: the agent's state, and the operations that store its changes."""

from __future__ import annotations

from typing import Final, cast

from tallystick import ops
from tallystick._model.json import JSON, decode, encode
from tallystick._model.log import Operation
from tallystick.errors import Invalid, Reason
from tallystick.history.diff import diff, same
from tallystick.history.diff_operations import MUTATION_OPERATIONS, operations
from tallystick.runs.calls import STATE
from tallystick.runs.values import Types, to_json
from tallystick.schemas.pydantic_models import Model
from tallystick.schemas.unknown_fields import keep_unknown_fields
from tallystick.secrets.guard import Guard


class StepState:
    """The agent's state for one attempt at a step: a dict, or the Pydantic model of the annotation.

    Raises:
        Invalid: the state does not fit the annotation.
    """

    def __init__(self, stored: JSON, types: Types) -> None:
        self._stored = stored
        try:
            self.value: Final = types.validate(STATE, decode(encode(stored)))
        except ValueError as error:
            raise Invalid(
                f"the agent's state does not fit the annotation of `state`: {error!s:.300}",
                reason=Reason.SCHEMA_VIOLATION,
            ) from error
        self._before = to_json(self.value)

    def operations(self, guard: Guard | None = None) -> list[Operation]:
        """Return the operations for the changes of `value`. Fields that a model does not know stay as they are."""
        after = to_json(self.value)
        if same(self._before, after):
            return []
        if guard is not None and not isinstance(self.value, dict):  # the next step needs the same types
            after = guard.redaction.value(after, keep_types=True)
        if hasattr(self.value, "model_dump"):
            after = keep_unknown_fields(self._stored, after, [cast("type[Model]", type(self.value))])
        made = operations(self._stored, diff(self._stored, after))
        return made if len(made) <= MUTATION_OPERATIONS else [ops.replace(after)]
