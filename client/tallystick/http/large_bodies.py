"""Refuse a large request before it is parsed, if the nodes would refuse it for its size or its names.

A body can have two million values, and parsing and converting those keeps the event loop busy for seconds.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from pydantic_core import SchemaValidator, ValidationError, core_schema

from tallystick._model.names import NAME_CHARS
from tallystick.errors import Invalid, Reason
from tallystick.http import limits
from tallystick.http.need import Need

_AGENT: Final = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._:/@-]{{0,{NAME_CHARS - 1}}}")
_TEXT: Final = core_schema.with_default_schema(core_schema.str_schema(), on_error="omit")
_FIELD: Final = core_schema.typed_dict_field(_TEXT, required=False)
_START: Final = core_schema.typed_dict_schema({"workflow": _FIELD, "id": _FIELD})
_LABELS: Final = SchemaValidator(core_schema.with_default_schema(_START, default={}, on_error="default"))


def labels_of_start(body: bytes) -> dict[str, str]:
    """Return the `workflow` and `id` that a body has. This makes no Python objects for the rest, as an error would."""
    with suppress(ValidationError):  # It is no JSON.
        return dict(_LABELS.validate_json(body.removeprefix(BOM_UTF8)))
    return {}


def check_large_body(need: Need, body: bytes, labels: Mapping[str, str | None]) -> None:
    """Raise `Invalid` if a request is sure to be refused. `labels` are the `workflow` and `id` of a start."""
    if not _AGENT.fullmatch(need.agent):
        text = f"the name of an agent has 1 to {NAME_CHARS} of A-Z a-z 0-9 . _ : / @ -, and a letter or digit first"
        raise Invalid(text, reason=Reason.INVALID_NAME, metadata={"field": "agent"})
    if need.action == "start":  # Its arguments may have any size.
        for field, label in labels.items():
            _check_size(field, len((label or "").encode()), limits.LABEL_BYTES)
            if label is not None and not (label and label.isprintable()):
                text = f"{field} must be printable text, and not empty"
                raise Invalid(text, reason=Reason.INVALID_NAME, metadata={"field": field})
        return
    # Spaces, escapes and numbers may shrink when they are stored. These characters stay, except around operations.
    least_bytes = len(body) - len(body.translate(None, b",[]{}")) - limits.SMALL_BODY_BYTES
    field, limit = ("message", limits.MESSAGE_BYTES) if need.action == "send" else ("mutation", limits.MUTATION_BYTES)
    _check_size(field, least_bytes, limit)


def _check_size(field: str, least_bytes: int, limit: int) -> None:
    if least_bytes > limit:
        text = f"{field} has at least {least_bytes} bytes, the limit is {limit}"
        raise Invalid(text, reason=Reason.TOO_LARGE, metadata={"field": field, "limit": str(limit), "unit": "bytes"})
