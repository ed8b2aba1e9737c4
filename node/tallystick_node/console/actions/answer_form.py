"""The form that fits the schema of a question."""

from __future__ import annotations

import enum
from collections.abc import Callable
from datetime import datetime, time
from functools import partial
from typing import Any, Final, cast

from jsonschema_rs import Draft202012Validator, RegexOptions
from msgspec import Struct

from tallystick import JSON
from tallystick.history.diff import same
from tallystick.json_text import to_text
from tallystick_node.console import formats, limits
from tallystick_node.console.actions.dialog import ActionDialog
from tallystick_node.console.actions.refusal import NotSent, parse
from tallystick_node.console.widgets import JsonValue, folded, text

_EXAMPLES: Final = {"date": "2027-01-31", "date-time": "2027-01-31T14:00", "time": "14:00", "duration": "PT1H30M"}
_REFERENCES: Final = 10
"""The number of references in a row that are followed."""

type _Schema = dict[str, Any]


class Kind(enum.Enum):
    """The kinds of forms."""

    YES_NO = enum.auto()
    CHOICE = enum.auto()
    TEXT = enum.auto()
    FIELDS = enum.auto()
    JSON = enum.auto()


class _Form(Struct, frozen=True):
    kind: Kind
    choices: tuple[JSON, ...] = ()


def form_for(schema: JSON) -> _Form:
    """Return the form for a response schema. The answer is checked against the whole schema when it is sent."""
    if schema is None:
        return _Form(Kind.YES_NO)
    if not isinstance(schema, dict):
        return _Form(Kind.JSON)
    if 0 < len(choices := _choices(schema)) <= limits.CHOICES:
        return _Form(Kind.CHOICE, tuple(choices))
    if schema.get("type") == "boolean":
        return _Form(Kind.YES_NO)
    if schema.get("type") == "string":
        return _Form(Kind.TEXT)
    named, required = schema.get("properties"), schema.get("required", [])
    if not (isinstance(named, dict) and isinstance(required, list) and 0 < len(named) <= limits.CHOICES):
        return _Form(Kind.JSON)
    is_closed = not schema.get("additionalProperties") and all(each in named for each in required)
    return _Form(Kind.FIELDS if is_closed else Kind.JSON)


def _choices(schema: dict[str, JSON]) -> list[JSON]:
    if "const" in schema:
        return [schema["const"]]
    if isinstance(listed := schema.get("enum"), list):
        return listed
    options = schema.get("oneOf", schema.get("anyOf"))
    if not isinstance(options, list):
        return []
    found = [_choices(each) if isinstance(each, dict) else [] for each in options]
    return [choice for each in found for choice in each] if all(found) else []


def draw_form(dialog: ActionDialog, response_schema: JSON) -> Callable[[], JSON]:
    """Draw the fields, and return a function that reads the answer from them or raises `NotSent`."""
    schema = cast("_Schema", response_schema if isinstance(response_schema, dict) else {})
    if isinstance(description := schema.get("description"), str):
        text(description)
    kind = form_for(schema).kind
    if kind is Kind.FIELDS:
        needed, members = schema.get("required", ()), schema["properties"]
        names = dict.fromkeys([*needed, *members])  # Stored keys are sorted, so only that list has the code's order.
        fields = {name: _Field(dialog, name, members[name], schema) for name in names}

        def read() -> JSON:
            return {name: each.read() for name, each in fields.items() if name in needed or each.is_changed()}
    else:
        read = _Field(dialog, "", schema, schema).read
    if kind in (Kind.FIELDS, Kind.JSON):
        with folded("The schema that the answer must fit"):
            JsonValue(response_schema, open_levels=3)
    return lambda: _with_checked_formats(schema, read())


class _Field:
    """The input for a member of the answer, or for the whole answer if it has no name."""

    def __init__(self, dialog: ActionDialog, name: str, member: JSON, root: _Schema) -> None:
        schema = _resolved(member, root)
        options = [each for each in schema.get("anyOf", ()) if each != {"type": "null"}]
        self._may_be_null = bool(name) and len(options) == 1 < len(schema["anyOf"])
        if self._may_be_null:
            schema = {**_resolved(options[0], root), **{key: schema[key] for key in schema.keys() - {"anyOf"}}}
        self._name, self._form, self._is_confirmed = name, form_for(schema), False
        self._choices = (True, False) if self._form.kind is Kind.YES_NO else self._form.choices
        self._default = self._shown_default(schema.get("default"))
        is_optional = bool(name) and name not in root.get("required", ()) and self._default is None
        label = formats.line(name or "Answer") + " (optional)" * is_optional
        typed = self._default if isinstance(self._default, str) else ""
        if self._choices:
            if name:
                text(label)
            chosen = self._default if isinstance(self._default, int) else None
            self._input: Any = dialog.options(label, _labels(self._choices), chosen)
        elif self._form.kind is Kind.TEXT:
            example = _EXAMPLES.get(str(schema.get("format")))
            rows = 1 if "format" in schema else min(max(2 if name else 4, typed.count("\n") + 1), 8)
            self._input = dialog.field(f"{label}, such as {example}" if example else label, typed, rows=rows)
        elif schema.get("type") in ("integer", "number"):
            self._input = dialog.field(f"{label}, a number", typed)
        else:
            self._input = dialog.field(f"{label} as JSON", typed, rows=6, mono=True)
        if name and isinstance(description := schema.get("description"), str):
            text(description).classes("ts-small ts-muted")

    def _shown_default(self, default: JSON) -> int | str | None:
        """Return the index of the default's choice, or its text; None if the input begins empty."""
        if default is None:
            return None
        if self._choices:
            return next((index for index, each in enumerate(self._choices) if same(each, default)), None)
        if self._form.kind is Kind.TEXT:
            return default if isinstance(default, str) and default.strip() else None
        return to_text(default).strip()

    def is_changed(self) -> bool:
        """An optional member that is unchanged is left out, so that the asking code applies its own default."""
        return not self.is_empty() if self._default is None else self._input.value != self._default

    def is_empty(self) -> bool:
        return self._input.value is None or not str(self._input.value).strip()

    def read(self) -> JSON:
        if self.is_empty():
            if self._may_be_null:
                return None
            if self._form.kind is not Kind.TEXT:
                what = f"a value for {formats.line(self._name)}" if self._name else "an answer"
                raise NotSent(f"{'Choose' if self._choices else 'Enter'} {what}.")
            if not self._is_confirmed:
                self._is_confirmed = True
                what = f"The field {formats.line(self._name)}" if self._name else "The answer"
                raise NotSent(f"{what} is empty. If you mean that, choose Send answer again.")
        if self._choices:
            return self._choices[int(self._input.value)]
        typed: str = self._input.value or ""
        return typed if self._form.kind is Kind.TEXT else parse(typed)


def _resolved(member: JSON, root: _Schema) -> _Schema:
    """Follow references into `$defs`, where Pydantic puts enums and models."""
    schema = dict(member) if isinstance(member, dict) else {}
    for _ in range(_REFERENCES):
        target = root.get("$defs", {}).get(str(schema.pop("$ref", "")).removeprefix("#/$defs/"))
        schema = {**target, **schema} if isinstance(target, dict) else schema
    return schema


def _labels(choices: tuple[JSON, ...]) -> list[str]:
    if all(isinstance(each, bool) for each in choices):
        return ["Yes" if each else "No" for each in choices]
    labels = [formats.line(each, limits.TEXT_CHARS) for each in choices if isinstance(each, str) and each.strip()]
    # Mixed choices are shown as JSON, or "1" and 1 would look alike.
    return labels if len(labels) == len(choices) else [formats.brief(each, limits.TEXT_CHARS) for each in choices]


def _with_checked_formats(schema: _Schema, value: JSON) -> JSON:
    """`Client.answer` checks all but `format`, which JSON Schema treats as a remark. The asking code relies on it."""
    # Unlike RFC 3339, Python and Pydantic take a time without seconds or a zone.
    lenient: dict[str, Callable[..., bool]] = {
        "date-time": partial(_parses, datetime.fromisoformat),
        "time": partial(_parses, time.fromisoformat),
    }
    with_formats = Draft202012Validator(
        schema, formats=lenient, validate_formats=True, offline=True, pattern_options=RegexOptions()
    )
    if (error := next(with_formats.iter_errors(value), None)) is not None:
        place = "".join(f"/{token}" for token in error.instance_path)
        raise NotSent(formats.line(f"The answer doesn't fit{place and ' at '}{place}: {error.message[:300]}.", 600))
    return value


def _parses(parser: Callable[[str], object], typed: str) -> bool:
    try:
        parser(typed)
    except ValueError:
        return False
    return typed[4:5] == "-" or typed[2:3] == ":"  # Python also reads digits without separators.
