"""`client.secrets`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from tallystick._connection.for_run import WRITER
from tallystick._model.json import JSONLike
from tallystick._model.secret import Secret
from tallystick.errors import Invalid
from tallystick.secrets.fetcher import Fetcher
from tallystick.secrets.redaction import Redaction
from tallystick.secrets.references import Substitution
from tallystick.secrets.sources import SecretSource
from tallystick.secrets.subject_keys import SubjectKeys

if TYPE_CHECKING:
    from tallystick._connection.calls import Calls
    from tallystick.secrets.guard import Guard


class Secrets:
    """Resolves references to secrets from the sources in `connect(secrets=...)`. Created by `Client.secrets`."""

    def __init__(self, calls: Calls, entries: Sequence[SecretSource | SubjectKeys], guard: Guard | None = None) -> None:
        self._calls = calls
        self._entries = entries
        self._guard = guard
        self._fetcher = guard.fetcher if guard else Fetcher((), Redaction(kinds=False), calls.runtime.clock)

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
        guard = self._guard
        return value if guard is None else guard.redaction.value(value, keep_types=True)

    async def seal(self, value: JSONLike, *, subject: str, timeout_s: float | None = None) -> dict[str, str]:
        """Encrypt a value with the key of a subject, such as a customer. Return a JSON object to store in its place.

        The key is created at its first use, in the `FolderKeys` or `VaultKeys` of `connect(secrets=...)`. The result
        differs each time, and does not contain the subject's name.

        Example:
            await agent.append(ops.set("/address", await client.secrets.seal(address, subject="customer-812")))

        Args:
            value: any JSON value, which may hold bytes, but no reference to a payload.
            subject: any text of up to 1,024 characters. Case and spaces matter.

        Raises:
            Invalid: the value is not JSON, or the client has no store for keys.
            Unavailable, Denied: the store for keys failed or refused.
        """
        from tallystick.secrets import subject_values

        keys = self._subject_keys()
        return await subject_values.seal(keys, await self.redact(value), subject, self._calls.limit_s(timeout_s))

    async def unseal(
        self, value: JSONLike, *, subject: str | None = None, mark_erased: bool = False, timeout_s: float | None = None
    ) -> Any:
        """Decrypt a result of `seal`, or return a copy of a value, such as a state, with all of them decrypted.

        From then on, the client stores no requests of model calls, since `erase_subject` couldn't reach data in them.

        Example:
            state = await client.secrets.unseal((await agent.read()).state, mark_erased=True)

        Args:
            subject: refuse values of other subjects, which a model may have copied into the state.
            mark_erased: return `{"$erased": True}` for each value of an erased subject, and raise no error.

        Raises:
            NotFound: `SUBJECT_ERASED`; or `SUBJECT_KEY_NOT_FOUND`, the store for keys is another one or an older copy.
            Invalid: a value was changed, or belongs to another subject.
            Unavailable, Denied: the store for keys failed or refused.
        """
        from tallystick.secrets import subject_values

        keys, limit_s = self._subject_keys(), self._calls.limit_s(timeout_s)
        self._calls.records_requests = False
        if writer := WRITER.get():  # The calling run may have another client.
            writer.calls.records_requests = False
        return await subject_values.unseal(keys, value, subject, limit_s, mark_erased=mark_erased)

    async def erase_subject(self, subject: str, *, timeout_s: float | None = None) -> None:
        """Destroy the key of a subject, so that no copy of its values can be read, in backups neither.

        Other programs can read them for up to their `cache_s`, by default 10 s. A later `seal` makes a new key, which
        does not open the earlier values.

        Example:
            await client.secrets.erase_subject("customer-812")

        Raises:
            NotFound: `SUBJECT_KEY_NOT_FOUND`: it was erased before, or the name or the store is another.
            Unavailable, Denied: the store for keys failed or refused. The key may still exist: call it again.
        """
        from tallystick.secrets import subject_values

        await subject_values.erase(self._subject_keys(), subject, self._calls.limit_s(timeout_s))

    def _subject_keys(self) -> SubjectKeys:
        self._calls.check_open()
        for entry in self._entries:
            if isinstance(entry, SubjectKeys):
                return entry
        raise Invalid(
            'the client has no store for keys: connect with secrets=[FolderKeys("...")] or [VaultKeys(...)]',
            metadata={"field": "secrets"},
        )
