"""Keep secrets out of all that a client writes. A client without `secrets=` and `redact=` has no guard.

Mutations pass through `mutations` (`ClientCalls.outgoing`), and all other writes through `request` (`Calls.write`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from copy import replace
from typing import Any, Final

from tallystick._model.convert import mutation_message
from tallystick._model.json import JSON, decode, dumps, encode, pointer, split_pointer
from tallystick._model.log import Mutation, Operation, OperationKind
from tallystick._model.secret import SECRET
from tallystick.secrets.fetcher import Fetcher
from tallystick.secrets.redaction import Redaction
from tallystick.secrets.references import REDACTED, REDACTED_START, REFERENCE, Substitution
from tallystick.secrets.sources import SecretSource

_JSON_FIELDS: Final = frozenset({"metadata", "pending_calls", "note"})


class Guard:
    """The redaction and the sources of one client."""

    def __init__(
        self, sources: Sequence[SecretSource], *, kinds: bool, clock: Callable[[], float], timeout_s: float
    ) -> None:
        self.redaction: Final = Redaction(kinds=kinds)
        self.fetcher: Final = Fetcher(sources, self.redaction, clock)
        self._timeout_s = timeout_s

    def mutations(self, mutations: Sequence[Mutation]) -> list[Mutation]:
        """Return mutations without secrets. In those with a schema, strings stay strings."""
        try:
            return [self._mutation(each) for each in mutations]
        except AttributeError:
            for each in mutations:
                mutation_message(each)  # raises `Invalid`, which says what is no mutation or operation
            raise

    def _mutation(self, mutation: Mutation) -> Mutation:
        keep_types = mutation.schema_version != 0
        return replace(
            mutation,
            operations=tuple(made for each in mutation.operations for made in self._operation(each, keep_types)),
            payload_json=self.redaction.json(mutation.payload_json, keep_types=keep_types),
            cause=self.redaction.text(mutation.cause),
            trace_id=self.redaction.text(mutation.trace_id),
        )

    def _operation(self, given: Operation, keep_types: bool) -> Iterator[Operation]:
        path, text = self.path(given.path), given.value_json
        if not (path.endswith(f"/{SECRET}") and REFERENCE.fullmatch(str(given.value))):
            text = self.redaction.json(text, keep_types=keep_types)
        if given.kind is OperationKind.MERGE and text is not given.value_json and not keep_types:
            # A string replaces an object, but the object that stands for it would be merged with that one.
            if isinstance(given.value, str):
                yield Operation(OperationKind.SET if path else OperationKind.REPLACE, path, text)
                return
            if removal := _removal(self.redaction.value(given.value, keep_types=True), decode(text)):
                yield Operation(OperationKind.MERGE, path, encode(removal))
        yield Operation(given.kind, path, text)

    def path(self, path: str) -> str:
        """Return a JSON Pointer with the keys as they are stored."""
        tokens = split_pointer(path)
        redacted = [self.redaction.key(token) for token in tokens]
        return path if redacted == tokens else pointer(*redacted)

    def request(self, request: Any) -> None:
        """Redact the cause and the JSON fields of a request in place, and those of the checkpoint of an append."""
        for field, value in request.ListFields():
            if field.name in _JSON_FIELDS and isinstance(value, bytes):
                setattr(request, field.name, self.redaction.json(value))
            elif field.name == "cause":
                request.cause = self.redaction.text(value)
            elif field.name == "checkpoint" and field.message_type is not None:
                self.request(value)

    async def resolved(self, stored: JSON, timeout_s: float | None = None) -> JSON:
        """Return a stored value with the current values of the secrets that redaction took out."""
        search = Substitution(reveal=True)
        search.value(stored)
        if search.references:
            secrets = await self.fetcher.fetch(search.references, timeout_s or self._timeout_s)
            stored = Substitution(secrets, reveal=True).value(stored)
        return stored

    @staticmethod
    def has_lost(value: JSON) -> bool:
        """Return whether a value has lost a secret that cannot be resolved."""
        text = dumps(value)
        return REDACTED.encode() in text or REDACTED_START.encode() in text


def _removal(with_strings: JSON, patch: JSON) -> dict[str, JSON]:
    """Return a merge patch that removes the places at which `patch` has an object for a string."""
    removal: dict[str, JSON] = {}
    if isinstance(with_strings, dict) and isinstance(patch, dict):
        for key, item in with_strings.items():
            if isinstance(item, str) and isinstance(patch[key], dict):
                removal[key] = None
            elif inner := _removal(item, patch[key]):
                removal[key] = inner
    return removal
