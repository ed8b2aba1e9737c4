"""The arguments of a workflow's run, as they are stored.

`{"args": [...], "kwargs": {...}}` identifies the run. Two more keys may be stored with it, which workers before 0.4.0
ignore. Both are objects whose keys are the position of an argument, or `=` and its name:

    shapes   the shapes of the arguments, as JSON text, so that they add no nesting (`runs/serialization/shapes.py`)
    inputs   the arguments that came over HTTP or from the command line, each with its `Input.text`

So may `trace`, which has the W3C `traceparent` and `tracestate` of the span in which the run was started.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, cast

import orjson

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.serialize import check_no_masked_secret, sent_json, to_json
from tallystick._model.shaped import Shaped
from tallystick.runs.call_identity.former_calls import Values, former_runs, has_classes
from tallystick.runs.serialization.arguments_and_results import Types, sent_shape
from tallystick.runs.serialization.lookalikes import marks_of
from tallystick.runs.serialization.shapes import class_names

TRACE: Final = "trace"


@dataclass(frozen=True, slots=True)
class Input:
    """An argument from a caller that doesn't know the workflow's annotations. The worker makes it fit.

    Attributes:
        text: what was typed on the command line, if `value` is the result of reading that as JSON.
    """

    value: JSON
    text: str | None = None


class Arguments(NamedTuple):
    """The arguments of a run that is about to be stored.

    Attributes:
        identity: the JSON that identifies the run. It is the same in every version.
        details: the further keys to store.
    """

    identity: dict[str, JSON]
    details: dict[str, JSON]
    args: Sequence[object]
    kwargs: Mapping[str, object]

    @classmethod
    def of(cls, args: Sequence[object], kwargs: Mapping[str, object], types: Types | None) -> Arguments:
        """Convert the arguments of a call. Raises `Invalid` if one cannot be converted to JSON."""
        plain = {"args": [*map(_plain, args)], "kwargs": {name: _plain(kwargs[name]) for name in sorted(kwargs)}}
        identity, given = cast("dict[str, JSON]", sent_json(plain)), _by_place(args, kwargs)
        inputs: JSON = {at: each.text for at, each in given.items() if isinstance(each, Input)}
        shapes: JSON = {
            at: orjson.dumps(shape).decode()
            for at, each in given.items()
            if not isinstance(each, Input) and (shape := types.shapes.shape_of(each) if types else sent_shape(each))
        }
        details = {key: each for key, each in {"shapes": shapes, "inputs": inputs}.items() if each}
        return cls(identity, cast("dict[str, JSON]", details), args, kwargs)

    def in_trace(self, trace: JSON) -> Arguments:
        """Return a copy that names the trace of the run's start, if there is one."""
        return self._replace(details=self.details | {TRACE: trace}) if trace else self

    @property
    def values(self) -> Values:
        """The objects together with their JSON, for a run that records the call."""
        return Values(
            {"args": self.args, "kwargs": {name: self.kwargs[name] for name in sorted(self.kwargs)}}, self.identity
        )

    @property
    def has_order_of_keys(self) -> bool:
        """Whether equal arguments may have another JSON text, because an object in them has several keys."""
        return _has_several_keys([self.identity["args"], *cast("dict[str, JSON]", self.identity["kwargs"]).values()])

    def former_identities(self) -> dict[str, set[str]]:
        """Return the digests that `identity` had before a class gained optional fields, each with those classes."""
        return former_runs(self.values.objects, to_json(self.identity), digest_of)

    def as_stored(self, stored: Any, formers: Mapping[str, set[str]]) -> Arguments | None:
        """Return these arguments with the identity of a stored run, or None if its JSON says that they are others."""
        identity = cast("dict[str, JSON]", without_details(stored))
        if (digest := digest_of(to_json(identity))) == digest_of(to_json(self.identity)):
            return self._replace(identity=_in_order(self.identity, identity))
        is_former = digest in formers and has_classes(classes_of(stored), formers[digest])
        return self._replace(identity=identity) if is_former else None

    def to_store(self) -> JSON:
        """Return the JSON to store. A replay doesn't call this, so it isn't refused what an earlier version allowed.

        Raises:
            Invalid: an argument has a secret that would arrive as asterisks.
        """
        check_no_masked_secret([self.args, self.kwargs], self.identity)
        return self.identity | self.details


def read_arguments(stored: Any) -> tuple[list[Any], dict[str, Any]]:
    """Return the stored positional and keyword arguments. Each is JSON, `Shaped` or an `Input`."""
    args, kwargs = stored.get("args", ()), stored.get("kwargs", {})
    inputs, shapes = stored.get("inputs", {}), stored.get("shapes", {})
    if not (inputs or shapes):
        return [*args], {**kwargs}

    def read(at: str, value: JSON) -> object:
        if at in inputs:
            return Input(value, inputs[at])
        return Shaped(value, orjson.loads(shapes[at])) if at in shapes else value

    values = [read(at, value) for at, value in _by_place(args, kwargs).items()]
    return values[: len(args)], dict(zip(kwargs, values[len(args) :], strict=True))


def classes_of(stored: Any) -> str:
    """Return the marks of the classes in stored arguments, or in their details. 0.3.0 stored none."""
    return marks_of(name for text in stored.get("shapes", {}).values() for name in class_names(orjson.loads(text)))


def without_details(stored: JSON) -> JSON:
    """Return stored arguments as people and programs are shown them."""
    if not isinstance(stored, dict):
        return stored
    return {key: each for key, each in stored.items() if key not in (TRACE, "shapes", "inputs")}


def _has_several_keys(value: JSON) -> bool:
    if isinstance(value, dict):
        return len(value) > 1 or any(map(_has_several_keys, value.values()))
    return isinstance(value, list) and any(map(_has_several_keys, value))


def _in_order(own: Any, stored: Any) -> Any:
    """Return a value with the order of keys that an equal one has. Its `Secret` objects stay in their places."""
    if isinstance(own, dict) and isinstance(stored, dict) and own.keys() == stored.keys():
        return {key: _in_order(own[key], each) for key, each in stored.items()}
    return [*map(_in_order, own, stored, strict=True)] if isinstance(own, list) and isinstance(stored, list) else own


def _by_place(args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    return {str(at): each for at, each in enumerate(args)} | {f"={name}": each for name, each in kwargs.items()}


def _plain(argument: object) -> object:
    return argument.value if isinstance(argument, Input) else argument
