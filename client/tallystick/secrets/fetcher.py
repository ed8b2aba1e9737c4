"""Fetch the values of references from the sources that allow them, and cache them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property

from tallystick._model.secret import Secret
from tallystick.errors import Denied, Invalid, Reason, TallystickError, Unavailable
from tallystick.secrets.limits import FETCHES, REFERENCES, REMEMBERED, VALUE_CHARS
from tallystick.secrets.redaction import Redaction
from tallystick.secrets.references import REFERENCE
from tallystick.secrets.sources import SecretSource


class Fetcher:
    """The sources of one client. Values are passed on as `Secret`, so that no traceback shows one as a variable."""

    def __init__(self, sources: Sequence[SecretSource], redaction: Redaction, clock: Callable[[], float]) -> None:
        self.sources = sources
        self._redaction = redaction
        self._clock = clock
        self._cache: dict[str, tuple[Secret, float]] = {}

    @cached_property
    def _threads(self) -> ThreadPoolExecutor:
        """Threads of its own, since a source that hangs must not hold up those of the event loop."""
        return ThreadPoolExecutor(FETCHES, "tallystick secrets")

    def close(self) -> None:
        """Empty the cache, and end the threads once their requests have ended."""
        self._cache.clear()
        if (threads := vars(self).pop("_threads", None)) is not None:
            threads.shutdown(wait=False)

    async def fetch(self, references: Collection[str], timeout_s: float, *, refresh: bool = False) -> dict[str, Secret]:
        """Return the secret of each reference. Unless all are allowed, none is fetched."""
        if len(references) > REFERENCES:
            raise Invalid(
                f"the value has {len(references)} references to secrets; the limit is {REFERENCES}",
                reason=Reason.TOO_LARGE,
                metadata={"limit": str(REFERENCES)},
            )
        sources = {reference: self._source_of(reference) for reference in references}
        now_s = self._clock()
        cached = {} if refresh else {each: self._cache[each] for each in sources if each in self._cache}
        found = {each: secret for each, (secret, until_s) in cached.items() if now_s < until_s}
        if missing := {each: source for each, source in sources.items() if each not in found}:
            for secret in await self._fetch_all(missing, timeout_s):
                found[secret.reference] = secret
                self._keep(secret, now_s + sources[secret.reference].cache_s)
        for reference in sources:
            self._redaction.remember(reference, found[reference].reveal())
        return found

    def _source_of(self, reference: str) -> SecretSource:
        is_valid = REFERENCE.fullmatch(reference) is not None
        scheme, _, name = reference.partition(":")
        for source in self.sources:
            if is_valid and source.scheme == scheme and source.allows(name):
                return source
        # Other text may be the secret itself, written there by mistake.
        is_shown = is_valid and scheme in {"env", "vault", "aws", *(each.scheme for each in self.sources)}
        shown = repr(self._redaction.text(reference)) if is_shown else "a reference of an unknown form"
        raise Denied(f"no source in connect(secrets=...) allows {shown}", reason=Reason.SECRET_NOT_ALLOWED)

    async def _fetch_all(self, sources: dict[str, SecretSource], timeout_s: float) -> list[Secret]:
        loop = asyncio.get_running_loop()
        futures = [loop.run_in_executor(self._threads, _fetch, *each, timeout_s) for each in sources.items()]
        try:
            await asyncio.wait(futures, timeout=timeout_s)
        finally:
            late = [reference for reference, future in zip(sources, futures, strict=True) if future.cancel()]
        results = [future.result() for future in futures if not future.cancelled()]
        for result in results:
            if isinstance(result, TallystickError):
                raise result
        if late:
            raise Unavailable(f"no value for {late[0]!r} within {timeout_s:g} s", reason=Reason.SECRET_UNAVAILABLE)
        return [result for result in results if isinstance(result, Secret)]

    def _keep(self, secret: Secret, until_s: float) -> None:
        _, newest_s = self._cache.pop(secret.reference, (secret, until_s))
        if newest_s <= until_s:  # else a later request was answered first: fetch again the next time
            self._cache[secret.reference] = (secret, until_s)
        if len(self._cache) > REMEMBERED:
            del self._cache[next(iter(self._cache))]


def _fetch(reference: str, source: SecretSource, timeout_s: float) -> Secret | TallystickError:
    """Return the secret, or a new error without the frames and causes of the source, which may hold secrets."""
    metadata = {"reference": reference}
    try:
        value = source.fetch(reference.partition(":")[2], timeout_s)
    except TallystickError as error:
        return type(error)(f"cannot resolve {reference!r}: {error.message}", reason=error.reason, metadata=metadata)
    except Exception as error:  # noqa: BLE001 - whatever a library or a source of the program raises
        message = f"cannot resolve {reference!r}: its source failed with {type(error).__name__}"
        return Unavailable(message, reason=Reason.SECRET_UNAVAILABLE, metadata=metadata)
    if not isinstance(value, str) or len(value) > VALUE_CHARS or value.encode(errors="replace").decode() != value:
        return Invalid(f"{reference!r} is not valid text of at most {VALUE_CHARS} characters", metadata=metadata)
    return Secret(reference, value)
