"""Convert between classes by the names of their fields, for example a message to the value that users get.

`Fields` holds the rules of a module and makes a converter for each pair of classes. A field of the target needs a rule
only if its name or type differs from the source:

- `log_size_bytes="log_bytes"`: the source's name for it, or a path such as `header.revision`;
- `revision=revision`: a function for the value, or for each item if both fields are repeated;
- `revision=("position", revision)`: both. With the name "", the function gets the whole source.

Fields that only one of the classes has are named at the converter: `tests/unit/client/test_fields.py` finds forgotten
ones. As in `dataclasses`, the code is generated, so it is as fast as code written by hand.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cached_property
from typing import Any, Final

from google.protobuf.message import Message

type Function = Callable[[Any], object]
type Rule = str | Function | tuple[str, Function]

REPEATED: Final = "tuple"
"""Start of the type of a repeated field."""
OPTIONAL: Final = "None"
"""End of the type of a field that can be absent."""

CONVERTERS: Final[list[Converter[Any, Any]]] = []
"""All converters, for the test."""


class Fields:
    """Makes converters. `rules` hold for each target that has a field of that name."""

    def __init__(self, **rules: Rule) -> None:
        self._rules = rules

    def __call__[SourceT, TargetT](
        self,
        source: type[SourceT],
        target: type[TargetT],
        /,
        *,
        given: Collection[str] = (),
        omit: Collection[str] = (),
        **rules: Rule,
    ) -> Converter[SourceT, TargetT]:
        """Return a converter.

        Args:
            given: fields of the target that each call passes as keyword arguments.
            omit: fields of the source that are not read, and fields of the target that keep their default.
        """
        made = Converter(source, target, given, omit, rules, self._rules)
        CONVERTERS.append(made)
        return made


@dataclasses.dataclass(frozen=True)
class Converter[SourceT, TargetT]:
    """Converts objects of one class to another. See `Fields`."""

    source: type[SourceT]
    target: type[TargetT]
    given: Collection[str]
    omit: Collection[str]
    rules: Mapping[str, Rule]
    common_rules: Mapping[str, Rule]

    def __call__(self, source: SourceT, **given: object) -> TargetT:
        """Convert an object."""
        return self.compiled(source, **given)

    def copied(self) -> Iterator[tuple[str, str, Function | None]]:
        """Yield each field of the target that is made from the source, with its path there and its function."""
        for name in types_of(self.target):
            if name in self.given or name in self.omit:
                continue
            rule = self.rules.get(name) or self.common_rules.get(name, name)
            if isinstance(rule, str):
                yield name, rule, None
            elif isinstance(rule, tuple):
                yield name, *rule
            else:
                yield name, name, rule

    @cached_property
    def compiled(self) -> Callable[..., TargetT]:
        names: dict[str, Any] = {"_target": self.target}  # no field begins with "_"
        code = {name: name for name in self.given}
        kinds, target_kinds = types_of(self.source), types_of(self.target)
        for name, path, function in self.copied():
            names[f"_to_{name}"] = function.compiled if isinstance(function, Converter) else function  # saves a call
            code[name] = self._expression(
                name, path, kinds.get(path, ""), target_kinds[name], has_function=function is not None
            )
        parameters = ", ".join(["_source", *(["*", *self.given] if self.given else [])])
        if _has_only_slots(self.target, code):
            # The constructor of a frozen class takes three times as long.
            names |= {f"_set_{name}": getattr(self.target, name).__set__ for name in code} | {"_new": object.__new__}
            sets = "".join(f"_set_{name}(_made, {value}); " for name, value in code.items())
            body = f"_made = _new(_target); {sets}return _made"
        else:
            body = f"return _target({self._arguments(code)})"
        exec(f"def convert({parameters}): {body}", names)  # noqa: S102
        convert: Callable[..., TargetT] = names["convert"]
        return convert

    def _expression(self, name: str, path: str, kind: str, target_kind: str, *, has_function: bool) -> str:
        """Return the code of a field's value."""
        value = f"_source.{path}" if path else "_source"
        from_message = issubclass(self.source, Message)
        if kind.startswith(REPEATED) and target_kind.startswith(REPEATED) and (has_function or from_message):
            items = f"map(_to_{name}, _items)" if has_function else "_items"
            return f"tuple({items}) if (_items := {value}) else ()"
        text = f"_to_{name}({value})" if has_function else value
        if not kind.endswith(OPTIONAL):
            return text
        if from_message:
            return f"{text} if _source.HasField({path!r}) else None" if target_kind.endswith(OPTIONAL) else text
        return f"{text} if {value} is not None else None" if has_function else text

    def _arguments(self, code: Mapping[str, str]) -> str:
        """Return the arguments of the target's constructor, by position where possible, which is faster."""
        arguments: list[str] = []
        by_position = True
        for name in types_of(self.target):
            by_position = by_position and name in code and name in getattr(self.target, "__match_args__", ())
            if name in code:
                arguments.append(code[name] if by_position else f"{name}={code[name]}")
        return ", ".join(arguments)


def _has_only_slots(target: type, names: Collection[str]) -> bool:
    """Return whether an object of a class is complete once these slots are set."""
    is_plain = dataclasses.is_dataclass(target) and not hasattr(target, "__post_init__")
    return is_plain and set(getattr(target, "__slots__", ())) == set(names) == set(types_of(target))


def types_of(owner: type) -> Mapping[str, str]:
    """Return the names of a class's fields in order, with their types as text.

    A message gives only `REPEATED`, `OPTIONAL` or nothing.
    """
    if issubclass(owner, Message):
        return {field.name: _kind(field) for field in owner.DESCRIPTOR.fields}
    if dataclasses.is_dataclass(owner):
        return {field.name: str(field.type) for field in dataclasses.fields(owner)}
    return {name: getattr(type_, "__forward_arg__", str(type_)) for name, type_ in owner.__annotations__.items()}


def _kind(field: Any) -> str:
    if field.is_repeated and not (field.message_type and field.message_type.GetOptions().map_entry):
        return REPEATED
    return OPTIONAL if field.has_presence else ""
