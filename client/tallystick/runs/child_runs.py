"""A run that is called by the code of another run, which remembers its outcome as it does that of a step.

The caller notes that the child begins, so that a replay notices if it calls an unfinished child with other arguments.
It stores the result before the child's run ends. A kill between the two leaves a run that the continued caller ends,
and never a finished child that runs again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, cast

from tallystick._model.digests import digest_of
from tallystick._model.serialize import to_json
from tallystick._model.shaped import Shaped
from tallystick.errors import Invalid, StaleOwner
from tallystick.runs.call import Call
from tallystick.runs.call_identity.former_calls import Values
from tallystick.runs.call_identity.identity import CHILD, function_name, run_identity, without_partial
from tallystick.runs.notes import CHILD_BEGUN
from tallystick.runs.scope import Scope, outside_runs
from tallystick.runs.serialization.arguments_and_results import Types


class ChildCall:
    """The call of a child run, as its caller sees it.

    Args:
        scope: that of the calling code.
        agent: namespace, name and branch of the child.
        values: the child's arguments.
    """

    def __init__(self, scope: Scope, agent: tuple[str, str, str], function: Callable[..., object], values: Values):
        def digest_now() -> str:
            return digest_of([scope.identity, list(agent), run_identity(function, values.json)])

        self._parent: Final = scope.run
        self._function = function
        self._has_ended = False
        self._is_holding = False
        self._types = Types(without_partial(function))
        self._call = Call(scope.caller(), CHILD + agent[1], digest_now(), values=values, digest_now=digest_now)
        self._call.effect = digest_of([*agent, function_name(function)])

    def payer(self) -> Scope:
        """Return the scope for the child's usage, which counts like that of a step of the outermost run."""
        return self._parent.payer or Scope(self._parent, self._call.name, self._call.caller)

    async def recall(self) -> tuple[str, object] | None:
        """Return the name and the result of the child's run if it has finished. Raise its error if it has failed."""
        await self._at_parent(self._parent.replay.begin(self._call))
        if not self._call.has_outcome:
            return None
        kept = cast("dict[str, Any]", self._call.result)
        stored: Any = Shaped(kept["result"], kept["shape"]) if "shape" in kept else kept["result"]
        fill = partial(self._call.caller.scope.first_defaults, ["result", self._call.name], counts=False)
        stored = self._types.with_first_defaults(stored, fill)
        result = self._types.convert("return", stored)
        await self._at_parent(self._hold())
        return kept["run"], result

    @asynccontextmanager
    async def making(self, identity: str) -> AsyncGenerator[str]:
        """Run the child within the block. Yield the identity that its run had when this call was first made."""
        try:
            yield await self._store(self._note_begin(identity)) or identity
        except BaseException as error:
            await self.ended(error)
            raise
        else:
            await self.ended(None)
        finally:
            await self.returns()

    async def _note_begin(self, identity: str) -> str:
        if self._parent.has_ended:
            return identity
        notes, call = self._parent.replay.notes, self._call
        if (note := notes.get(CHILD_BEGUN, key := digest_of(call.name))) is None:
            note = notes.add(CHILD_BEGUN, key, {"call": call.name, "identity": identity}, call.cause)
        await notes.write()
        return str(note.value["identity"])

    async def ended(self, error: BaseException | None) -> None:
        """Let the caller store the child's error, if it has one. Only the first call counts."""
        if not self._has_ended:
            self._has_ended = True
            await self._at_parent(self._parent.replay.end(self._call, error))
            await self._at_parent(self._hold())

    async def returns(self) -> None:
        """Let the calls return that completed after this one, which has waited for the child's run to end."""
        if self._is_holding:
            await self._at_parent(self._release())

    async def _hold(self) -> None:
        self._is_holding = True
        self._call.caller.scope.order.hold(self)

    async def _release(self) -> None:
        self._is_holding = False
        self._call.caller.scope.order.release(self)

    async def keep(self, run: str, result: object) -> None:
        """Store the child's result, or raise `Invalid` if a replay would get another value."""
        if self._parent.has_ended:  # The caller started the child in a task, and did not wait for it.
            return
        with suppress(Invalid, ValueError):
            stored, shape = to_json(result), self._types.shapes.shape_of(result)
            restored = self._types.validate("return", Shaped(stored, shape))
            if type(restored) is type(result) and restored == result:
                kept: dict[str, Any] = {"run": run, "result": stored, **({"shape": shape} if shape else {})}
                await self._store(self._parent.replay.keep(self._call, kept))
                await self.ended(None)
                return
        raise Invalid(
            f"the result of {function_name(self._function)} can't be stored as it is, so a replay of the run that has "
            "called it would run it again. Return JSON, or annotate the function with the type of its result",
            metadata={"field": "function"},
        )

    async def _store[T](self, write: Coroutine[object, None, T]) -> T | None:
        try:
            return await self._at_parent(write)
        except StaleOwner:
            if not self._parent.has_ended:  # Otherwise the caller has just ended, and has released its lease.
                raise
        return None

    async def _at_parent[T](self, work: Coroutine[object, None, T]) -> T:
        """Run a coroutine on the caller's event loop, which is another one if the child has a client of its own."""

        async def outside() -> T:
            with outside_runs():
                return await work

        # The loop of a run that has ended may be closed, and such a run stores nothing.
        if self._parent.loop is asyncio.get_running_loop() or self._parent.has_ended:
            return await outside()
        return cast("T", await asyncio.wrap_future(self._parent.submit(cast("Any", outside()))))
