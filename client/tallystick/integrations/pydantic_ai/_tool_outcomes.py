"""Store the outcome of a tool so that the model gets what it would get without the adapter."""

from __future__ import annotations

import json
from functools import cache, partial
from typing import Any, Final

from pydantic import ConfigDict, TypeAdapter

from tallystick._model.json import encode
from tallystick.errors import Invalid

_NUMBER: Final = "tallystick_number"
"""The key for the text of a number that the store doesn't take. In an outcome, it says that the result has some."""
_STORABLE_INTEGERS: Final = range(-(2**63), 2**64)


def dump_as_shown(outcome: object) -> dict[str, Any]:
    """Return a tool's outcome as JSON. Unlike the codec, keep the aliases and the Base64 that a model sees."""
    kind: Any = type(outcome)
    dump = partial(_list_adapter(kind).dump_python, [outcome], mode="json")
    dumped = {**dump()[0], "result": dump(by_alias=True)[0]["result"]}
    try:
        encode(dumped["result"])
    except Invalid:  # It may have a NaN or an integer above 64 bits, such as the number of a SIM card.
        text = json.dumps(dumped["result"])
        return dumped | {"result": json.loads(text, parse_int=_integer, parse_constant=_as_text), _NUMBER: True}
    return dumped


def load_outcome(codec: Any, stored: Any) -> Any:
    """Return the result of any operation for its stored form."""
    if isinstance(stored, dict) and _NUMBER in stored:
        stored = stored | {"result": json.loads(json.dumps(stored["result"]), object_hook=_restored)}
    return codec.load(stored)


@cache
def _list_adapter(kind: Any) -> TypeAdapter[Any]:
    """Pydantic takes no settings for a dataclass itself."""
    return TypeAdapter(list[kind], config=ConfigDict(ser_json_bytes="base64", ser_json_inf_nan="constants"))


def _integer(text: str) -> object:
    return int(text) if int(text) in _STORABLE_INTEGERS else _as_text(text)


def _as_text(number: str) -> object:
    return {_NUMBER: number}


def _restored(members: dict[str, Any]) -> object:
    return json.loads(members[_NUMBER]) if members.keys() == {_NUMBER} else members
