"""Store large results of steps as payloads, and references to them in the log.

- A result of up to `INLINE_BYTES` is stored in the log. A larger one is stored as a payload before the step is
  completed, and the log has `{"$result": <payload>, "names": [...]}`.
- `names` lists the payloads that the result refers to, since nodes search only the log for references.
- A small result that looks like such a reference is stored as a payload too, so every match is a reference.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, cast

from tallystick._model.json import JSON, PAYLOAD, JSONLike, PayloadRef, decode, dumps, encode
from tallystick._model.shaped import Shaped, text_with_shape, with_stored_shape
from tallystick.errors import Invalid, Reason
from tallystick.payloads.payloads import Payloads
from tallystick.runs.errors.error_credentials import text_without_credentials
from tallystick.secrets import escaping

if TYPE_CHECKING:
    from tallystick.secrets.guard import Guard

INLINE_BYTES: Final = 256 * 1024
"""Larger results are stored as payloads."""
RESULT_BYTES: Final = 64 * 1024 * 1024
"""Maximum size of the result of a step, as JSON text."""

_RESULT: Final = "$result"
_NAMES: Final = "names"
_BEGIN: Final = b'{"' + _RESULT.encode() + b'"'


def payload_reference(value: JSON) -> PayloadRef | None:
    """Return the payload that a result refers to; None if it is the result itself."""
    if isinstance(value, dict) and value.keys() == {_RESULT, _NAMES}:
        return PayloadRef.of(value[_RESULT])
    return None


def looks_like_reference(text: bytes) -> bool:
    """Return whether JSON text may be a reference and must be decoded to find out. Few results start like one."""
    return text.startswith(_BEGIN)


class LargeResults:
    """Stores and loads the results of steps."""

    def __init__(self, payloads: Payloads, guard: Guard | None = None) -> None:
        self._payloads = payloads
        self.guard: Final = guard
        self._resolver = guard if guard is not None and guard.fetcher.sources else None

    def text(self, result: JSONLike | Shaped) -> bytes:
        """Return a result as the JSON text that is stored, which has no secrets. Raises `Invalid` if it is not JSON."""
        if isinstance(result, Shaped):
            return text_with_shape(self.text(result.value), result.shape)
        text = encode(result)
        if escaping.may_have_references(text):
            text = dumps(escaping.fully_escaped(decode(text)) if self._resolver else escaping.escaped(result))
        if self.guard is not None:
            text = self.guard.redaction.json(text)
        return text if self._resolver else escaping.with_hidden_escapes(text)

    async def restored(self, text: bytes, timeout_s: float | None = None) -> JSON:
        """Return a stored result as the program gets it: with the secrets that `text` replaced by references."""
        value = await self._resolved(text, timeout_s) if escaping.may_have_references(text) else decode(text)
        return cast("JSON", with_stored_shape(value, text))

    async def _resolved(self, text: bytes, timeout_s: float | None) -> JSON:
        stored = decode(escaping.with_visible_escapes(text))
        return escaping.unescaped(await self._resolver.resolved(stored, timeout_s) if self._resolver else stored)

    def error(self, text: str) -> str:
        """Return the text of an error without secrets and credentials."""
        return text_without_credentials(text if self.guard is None else self.guard.redaction.text(text))

    async def store(self, result: JSONLike, timeout_s: float | None, what: str = "the result") -> bytes:
        """Store a result if it is large, and return the JSON text for the log.

        Raises:
            Invalid: the result is not JSON, or too large.
        """
        return await self.store_text(self.text(result), timeout_s, what)

    async def store_text(self, text: bytes, timeout_s: float | None, what: str = "the result") -> bytes:
        """Do the same as `store`, for what `text` has returned."""
        if len(text) <= INLINE_BYTES and not looks_like_reference(text):
            return text
        if len(text) > RESULT_BYTES:
            raise Invalid(
                f"{what} has {len(text)} bytes; the limit is {RESULT_BYTES}",
                reason=Reason.TOO_LARGE,
                metadata={"limit": str(RESULT_BYTES)},
            )
        ref = await self._payloads.put(text, timeout_s=timeout_s)
        names = list(find_payloads(decode(text))) if PAYLOAD.encode() in text else []
        return encode({_RESULT: ref, _NAMES: names})

    async def load(self, text: bytes, timeout_s: float | None) -> bytes:
        """Return the complete result, as JSON text, for the text in the log.

        Raises:
            NotFound: its payload does not exist any more.
        """
        ref = payload_reference(decode(text)) if looks_like_reference(text) else None
        return text if ref is None else await self._payloads.get(ref, timeout_s=timeout_s)


def find_payloads(value: JSON) -> Iterator[PayloadRef]:
    """Yield each payload that a value refers to once."""
    found: dict[str, PayloadRef] = {}
    left = [value]
    while left:
        each = left.pop()
        if isinstance(each, dict):
            if PAYLOAD in each and (ref := _payload_in(each)) is not None:
                found[ref.id] = ref
            left.extend(each.values())
        elif isinstance(each, list):
            left.extend(each)
    return iter(found.values())


def _payload_in(value: dict[str, JSON]) -> PayloadRef | None:
    try:
        return PayloadRef.of(value)
    except Invalid:
        return None
