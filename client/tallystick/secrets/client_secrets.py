"""`client.secrets`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from tallystick._model.json import JSONLike
from tallystick._model.secret import Secret
from tallystick.secrets.fetcher import Fetcher
from tallystick.secrets.redaction import Redaction
from tallystick.secrets.sources import SecretSource
from tallystick.secrets.substitution import Substitution

if TYPE_CHECKING:
    from tallystick._rpc.calls import Calls


class Secrets:
    """Resolves references to secrets from the sources in `connect(secrets=...)`. Created by `Client.secrets`."""

    def __init__(self, calls: Calls, entries: Sequence[SecretSource]) -> None:
        self._calls = calls
        self._entries = entries
        guard = calls.guard
        self._fetcher = guard.fetcher if guard else Fetcher((), Redaction(kinds=False), calls.outside.clock)

    async def resolve(self, value: JSONLike | Secret, *, refresh: bool = False, timeout_s: float | None = None) -> Any:
        """Return the `Secret` for a reference, or a copy of a value with a `Secret` for each reference in it.

        From then on, this client stores the reference wherever the program writes the secret's value.

        Example:
            key = await client.secrets.resolve({"$secret": "vault:kv/crm#key"})
            call_crm(key.reveal())

        Args:
            value: a reference, `{"$secret": "env:KEY"}`; a string with references, `"Bearer {{secret:env:KEY}}"`, which
                gives one `Secret`; or any JSON value that has such.
            refresh: ask the sources even for cached values, for example after a service has refused one.
            timeout_s: time limit for all references together.

        Raises:
            Denied: `SECRET_NOT_ALLOWED`, no source allows a reference, and none was asked; or the service refused.
            NotFound: `SECRET_NOT_FOUND`, the source has no such secret.
            Unavailable: `SECRET_UNAVAILABLE`, the source did not answer in time.
            Invalid: the value has more than 1,000 different references.
        """
        self._calls.check_open()
        search = Substitution(reveal=False)
        search.value(value)
        secrets = await self._fetcher.fetch(search.references, self._calls.limit_s(timeout_s), refresh=refresh)
        return Substitution(secrets, reveal=False).value(value)

    async def redact(self, value: Any) -> Any:
        """Return a copy of a text, bytes or a JSON value without the secrets that this client redacts.

        Strings stay strings. Use it for what the client does not redact, such as payloads, contexts and log lines.

        Example:
            report = await client.payloads.put(await client.secrets.redact(output))
        """
        guard = self._calls.guard
        return value if guard is None else guard.redaction.value(value, keep_types=True)
