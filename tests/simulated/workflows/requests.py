"""Count or delay the requests of a client."""

from tallystick import Unavailable
from tallystick._connection.calls import AttemptError, Failure


def requests_of(client):
    """Return a list that gets the method of each request that the client sends from now on."""
    sent, once = [], client._calls.once

    def counted(endpoint, method, request, **options):
        sent.append(type(request).__name__.removesuffix("Request"))
        return once(endpoint, method, request, **options)

    client._calls.once = counted
    return sent


def delay_first(client, monkeypatch, is_chosen):
    """Let the first attempt of the first chosen request fail. Return a function that delivers it after all."""
    once, delayed = client._calls.once, []

    async def attempt(endpoint, method, request, **options):
        if delayed or not is_chosen(type(request).__name__, request):
            return await once(endpoint, method, request, **options)
        await client._calls.ready(endpoint, 5)
        delayed.extend([method(endpoint), type(request).FromString(request.SerializeToString())])
        raise AttemptError(Failure(Unavailable("no answer")))

    monkeypatch.setattr(client._calls, "once", attempt)
    return lambda: delayed[0](delayed[1], timeout=5)
