"""Store the shape of a result, message or answer behind its JSON text.

`runs/serialization/shapes.py` says what a shape is.

A result can be any JSON value, so it cannot take another key, and clients before 0.4.0 must read it unchanged. The
shape therefore follows it as white space, which every parser skips: the bits of its compressed JSON, as spaces and
tabs. It is stored, encrypted and erased with the result. Redaction can't read it, so a shape must never hold a value.
"""

from __future__ import annotations

import zlib
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, TypeAlias, cast

import orjson

from tallystick._model.json import JSON, decode, encode

Shape: TypeAlias = dict[str, Any]

_SHAPE_BYTES: Final = 128 * 1024 * 1024
"""A shape that is larger than this as JSON text is ignored."""

_TO_SPACE: Final = bytes.maketrans(b"01", b" \t")
_TO_BITS: Final = bytes.maketrans(b" \t", b"01")


@dataclass(frozen=True, slots=True)
class Shaped:
    """A result with its shape. It stands for the result's JSON between `Types.result_json` and `Types.convert`."""

    value: Any
    shape: Shape


def with_shape(value: JSON, shape: Shape) -> JSON:
    """Return a value as `Shaped`, unless its shape is empty."""
    return cast("JSON", Shaped(value, shape)) if shape else value


def without_shape(result: Any) -> Any:
    """Return the JSON value of a result."""
    return result.value if isinstance(result, Shaped) else result


def text_with_shape(text: bytes, shape: Shape) -> bytes:
    """Return the JSON text of a result, followed by its shape."""
    packer = zlib.compressobj(zdict=text)  # The text already has the names of the fields.
    packed = packer.compress(orjson.dumps(shape)) + packer.flush()
    return text + f"{int.from_bytes(packed):0{8 * len(packed)}b}".encode().translate(_TO_SPACE)


def encode_result(result: Any) -> bytes:
    """Return the JSON text of a result, with its shape if it has one."""
    return text_with_shape(encode(result.value), result.shape) if isinstance(result, Shaped) else encode(result)


def decode_result(text: bytes) -> JSON:
    """Return the result that `encode_result` was given."""
    return cast("JSON", with_stored_shape(decode(text), text))


def with_stored_shape(value: Any, text: bytes) -> Any:
    """Return a value as `Shaped` if a shape follows the JSON text that it was read from."""
    plain = text.rstrip(b" \t")
    if bits := text[len(plain) :].translate(_TO_BITS):
        with suppress(zlib.error, ValueError, OverflowError):  # Another program has written ordinary white space.
            packed = int(bits, 2).to_bytes(len(bits) // 8)
            return Shaped(value, orjson.loads(zlib.decompressobj(zdict=plain).decompress(packed, _SHAPE_BYTES)))
    return value
