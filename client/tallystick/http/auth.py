"""Admits requests: by the host's function, by a secret, or by the caller's own token."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import inspect
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import replace
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request

from tallystick._client import Client
from tallystick._model.json_records import Record
from tallystick.errors import Refused
from tallystick.http import limits
from tallystick.http.need import Allow, Need, Reads
from tallystick.http.store import Store
from tallystick.runs.questions import Question, is_asked_by_tallystick
from tallystick.workflows.store import IfBusy
from tallystick.workflows.tagging import Tagging

COOKIE: Final = "tallystick"

_ADMITTED: Final = "tallystick.admitted"
_FACTS: Final = "tallystick.facts"
_MISSING: Final = "tallystick.missing"

type Start = Callable[[IfBusy], Awaitable[str]]


class Auth:
    """Decides for each request which client serves it, and what it may touch and see."""

    max_body_bytes: int = limits.BODY_BYTES

    def enter(self, request: Request, *, takes_cookie: bool) -> AbstractContextManager[Store]:
        """Return the store of the caller, for the time of the request. Raises `HTTPException` to refuse it."""
        raise NotImplementedError

    async def check(self, request: Request, need: Need) -> None:
        """Raise `HTTPException` if the caller may not do this."""

    async def shows(self, _request: Request, _question: Question, /) -> bool:
        """Return whether a question belongs in the caller's listing."""
        return True

    def redacted(self, _reads: Reads, record: Record, /) -> Record:
        """Return what callers may see of a record."""
        return record

    def budget_text(self, _workflow: str, /) -> bytes:
        """Return the budget for a new run, which is empty if its worker decides."""
        return b""

    def tagging(self, _workflow: str, /) -> Tagging:
        """Return the tags and the priority that the application gives to a new run."""
        return Tagging()

    async def start(self, _request: Request, _agent: str, _run_id: str | None, if_busy: IfBusy, start: Start, /) -> str:
        """Make a start that has been admitted, and return the id of its run."""
        return await start(if_busy)

    async def retry(self, _request: Request, store: Store, agent: str, run_id: str, key: str, /) -> None:
        """Make a retry that has been admitted."""
        await store.retry_or_wake(agent, run_id, key)

    async def close(self) -> None:
        """Close the clients that it has opened."""


class ApplicationAuth(Auth):
    """Serves all requests with the client of the application that has mounted the API, if its function allows them."""

    def __init__(self, client: Client, allow: Allow) -> None:
        self._store, self._allow = Store(client), allow

    def enter(self, request: Request, *, takes_cookie: bool) -> AbstractContextManager[Store]:  # noqa: ARG002
        """Return the host's store."""
        return nullcontext(self._store)

    async def check(self, request: Request, need: Need) -> None:
        """Ask the host's function."""
        if await result_of(self._allow(request, await with_stored_facts(request, need))) is not True:
            hint = ", whose body names no workflow" if need.action == "start" and not need.workflow else ""
            raise HTTPException(403, f"the application does not allow this request{hint}")


class BearerAuth(Auth):
    """For a server that stands alone: it checks `Host` and `Origin`, and needs a bearer token.

    Args:
        hosts: the values that `Host` may have, in lower case; None admits any.
        origins: other origins than its own whose pages may call it.
    """

    def __init__(self, hosts: Collection[str] | None, origins: Collection[str]) -> None:
        self._hosts, self.origins = hosts, origins

    def cookie_for(self, request: Request) -> str:
        """Return the value of the cookie that opens event streams for the caller."""
        return self._token(request, takes_cookie=False)

    def cookie_name(self, request: Request) -> str:
        """Return the name of the cookie. It has the port, since browsers share cookies among all ports of a host."""
        return f"{COOKIE}_{request.headers['host'].rpartition(']')[2].partition(':')[2]}".rstrip("_")

    def _token(self, request: Request, *, takes_cookie: bool) -> str:
        headers = request.headers
        host, origin = headers.get("host", "").lower(), headers.get("origin")
        if not host or (self._hosts is not None and host not in self._hosts):  # DNS rebinding
            raise HTTPException(403, "the server does not answer to this host name; add it with --allow-host")
        if origin not in (None, f"http://{host}", f"https://{host}", *self.origins):
            raise HTTPException(403, "pages of this origin may not call the server; add it with --allow-origin")
        scheme, _, token = headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer":
            token = request.cookies.get(self.cookie_name(request), "") if takes_cookie else ""
        if not token.strip():
            raise HTTPException(401, "the request needs the header Authorization: Bearer TOKEN")
        return token.strip()


class SecretAuth(BearerAuth):
    """Serves those who know a secret, with the server's own client."""

    def __init__(self, client: Client, secret: str, hosts: Collection[str] | None, origins: Collection[str]) -> None:
        super().__init__(hosts, origins)
        self._store, self._secret = Store(client), secret
        # Other servers on this host get the cookie too, so it must not be the secret, with which they could write.
        self._cookie = hmac.new(secret.encode(), b"event streams", hashlib.sha256).hexdigest()

    def enter(self, request: Request, *, takes_cookie: bool) -> AbstractContextManager[Store]:
        """Return the server's store."""
        token = self._token(request, takes_cookie=takes_cookie).encode()
        valid = (self._secret, self._cookie) if takes_cookie else (self._secret,)
        if not any(hmac.compare_digest(token, each.encode()) for each in valid):
            raise HTTPException(401, "the token is not the secret of this server")
        return nullcontext(self._store)

    def cookie_for(self, request: Request) -> str:  # noqa: ARG002
        """Return a value that opens only event streams."""
        return self._cookie

    async def close(self) -> None:
        """Close the server's client."""
        await self._store.client.close()


class ForwardedTokenAuth(BearerAuth):
    """Serves each caller with a client that has the caller's token, so the nodes decide and audit."""

    def __init__(
        self, connect: Callable[[str], Client], hosts: Collection[str] | None, origins: Collection[str]
    ) -> None:
        super().__init__(hosts, origins)
        self._connect = connect
        self._stores: dict[str, Store] = {}  # by token; the one that was used last comes last
        self._users: Counter[str] = Counter()
        self._closing: set[asyncio.Task[None]] = set()

    @contextmanager
    def enter(self, request: Request, *, takes_cookie: bool) -> Iterator[Store]:
        """Return the store of the caller's token."""
        token = self._token(request, takes_cookie=takes_cookie)
        store = self._stores.pop(token) if token in self._stores else self._open(token)
        self._stores[token] = store
        self._users[token] += 1
        try:
            yield store
        finally:
            self._users[token] -= 1
            if not self._users[token]:
                del self._users[token]

    async def check(self, request: Request, need: Need) -> None:
        """Let a node refuse an unknown token before a large body is parsed. The nodes decide everything else later."""
        size = request.headers.get("content-length", "")
        is_small = size.isdecimal() and len(size) < 10 and int(size) <= limits.SMALL_BODY_BYTES
        if need.action in ("write", "start", "send", "answer") and not is_small:
            await _store_of(request).client.access.whoami()

    def _open(self, token: str) -> Store:
        if not (token.isascii() and token.isprintable()) or " " in token:
            raise HTTPException(401, "the token has characters that no token has")
        if len(self._stores) >= limits.FORWARDED_TOKENS:
            unused = next((each for each in self._stores if each not in self._users), None)
            if unused is None:
                raise HTTPException(503, f"the server already serves {limits.FORWARDED_TOKENS} tokens, the maximum")
            task = asyncio.create_task(self._stores.pop(unused).client.close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)
        return Store(self._connect(token))

    async def close(self) -> None:
        """Close the clients of all tokens."""
        await asyncio.gather(*self._closing, *(store.client.close() for store in self._stores.values()))


async def admit(request: Request, need: Need) -> Store:
    """Return the store of a request that may do what it needs. Every route gets its store only from here."""
    if request.scope.pop(_ADMITTED, None) != need:
        await auth_of(request).check(request, need)
    if _MISSING in request.scope:  # The route must not find a run or a question that has appeared after the check.
        raise request.scope[_MISSING]
    return _store_of(request)


async def admit_early(request: Request, need: Need) -> None:
    """Admit a request before its body is validated. If its route then needs the same, it is not checked again."""
    await auth_of(request).check(request, need)
    request.scope[_ADMITTED] = need


async def with_stored_facts(request: Request, need: Need) -> Need:
    """Add what the store knows about the run or the question of a request. It is read once, also for a stream."""
    if _FACTS not in request.scope:
        store, facts = _store_of(request), dict[str, object]()
        try:
            if need.run:
                facts = {"run_workflow": (await store.run(need.agent, need.run)).workflow}
            elif need.question_id:
                question = await store.question(need.agent, need.question_id)
                facts = {"question": question, "is_asked_by_tallystick": is_asked_by_tallystick(question)}
        except Refused as error:  # Only a caller who is admitted may learn this.
            request.scope[_MISSING] = error
        request.scope[_FACTS] = facts
    return replace(need, **request.scope[_FACTS])


def admitted_tag(request: Request) -> str | None:
    """Return the tag of the question for which an answer was admitted, if the check has looked at it."""
    question: Question | None = request.scope.get(_FACTS, {}).get("question")
    return question.tag if question else None


async def result_of(returned: object) -> object:
    """Return the result of an application's function, which may be `async`."""
    return await returned if inspect.isawaitable(returned) else returned


def auth_of(request: Request) -> Auth:
    """Return what admits the requests of this application."""
    auth: Auth = request.app.state.auth
    return auth


def _store_of(request: Request) -> Store:
    store: Store = request.scope["tallystick.store"]
    return store
