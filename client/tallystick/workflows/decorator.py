"""The decorator `tallystick.workflow`."""

from __future__ import annotations

import copy
import functools
import inspect
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, Self, cast, overload

import msgspec

from tallystick._inspection.closures import captured
from tallystick._model.json import JSON, check_text
from tallystick._model.limit import Limit
from tallystick._util.lazy_imports import names_in
from tallystick._util.signatures import signature
from tallystick.errors import Invalid, Reason
from tallystick.runs.current import CURRENT
from tallystick.runs.serialization.arguments_and_results import Types, held_if_old
from tallystick.runs.step_function import is_async, is_generator
from tallystick.workflows.arguments import Arguments, Input, read_arguments
from tallystick.workflows.budgets import budget_text
from tallystick.workflows.tagging import Tagging

MAX_RECOVERIES: Final = 10
"""Default number of times that a run may lose its worker without completing a step in between."""

_OPTIONS_OF_START: Final = frozenset({"id", "at", "timeout", "if_busy"})
_MISTAKEN_KEYWORDS: Final = {
    "timeout_s": "The time limit of a run is `timeout`",
    "tags": "A run gets its tags from the workflow's with_options, or from tallystick.workflow_named",
    "priority": "A run gets its priority from the workflow's with_options, or from tallystick.workflow_named",
}
_PLANS: Final = 32
"""A workflow keeps the plans for this many ways to pass its arguments."""


class _Plan(msgspec.Struct, frozen=True):
    """How a function takes a number of positional arguments and some keywords, which are numbered in that order.

    Attributes:
        parameters: the name of each argument's parameter with that argument's number, in the order of the signature.
        args, kwargs: the numbers of the arguments, as the function gets them after its agent.
        problem: why the function can't be called in this way, or "".
        unknown: the same, but only if an argument has no parameter.
    """

    parameters: Sequence[tuple[str, int]] = ()
    args: Sequence[int] = ()
    kwargs: Mapping[str, int] = {}
    problem: str = ""
    unknown: str = ""


def _plan(signature: inspect.Signature, count: int, *keywords: str) -> _Plan:
    args, kwargs = range(count), {name: count + at for at, name in enumerate(keywords)}
    try:
        bound = signature.bind(None, *args, **kwargs)
    except TypeError as error:
        try:
            signature.bind_partial(None, *args, **kwargs)
        except TypeError as unknown:
            return _Plan(problem=str(error), unknown=str(unknown))
        return _Plan(problem=str(error))
    parameters = [
        (name, number)
        for name, given in list(bound.arguments.items())[1:]
        for number in ([given] if isinstance(given, int) else given.values() if isinstance(given, dict) else given)
    ]
    return _Plan(parameters, bound.args[1:], bound.kwargs)


class Workflow[ResultT]:
    """A function that workers can run. `tallystick.workflow` makes it, and calling it calls the plain function.

    Attributes:
        name: the name under which its runs are stored.
    """

    has_own_budget = False
    tagging: Tagging | None = None
    _result: ResultT  # Only type checkers read it, through `Startable`.

    def __init__(
        self,
        function: Callable[..., Any],
        name: str | None,
        max_recoveries: int,
        budget: Mapping[str, float] | None = None,
    ) -> None:
        self.function: Final = function
        self.name: Final[str] = name if name is not None else getattr(function, "__name__", "")
        self.max_recoveries: Final = max_recoveries
        self.budget_text = budget_text(budget)
        self.declared: Final = self  # A copy with other options still refers to this one.
        self.is_async: Final = is_async(function)
        self.types: Final = Types(function)
        self._signature = signature(function)
        self._plan = functools.lru_cache(_PLANS)(functools.partial(_plan, self._signature))
        if problem := self._problem():
            raise Invalid(f"workflow {self.name!r} {problem}", metadata={"field": "workflow"})
        functools.update_wrapper(self, function, updated=())

    def __repr__(self) -> str:
        return f"Workflow({self.name!r})"

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if self.budget_text not in (b"", b"{}") and (scope := CURRENT.get()) and scope.run.workflow != self.name:
            raise Invalid(
                f"workflow {self.name!r} is called as a plain function, so its budget wouldn't apply. Start it as a "
                "child on another agent, or call its with_options(budget={})"
            )
        return self.function(*args, **kwargs)

    def with_options(
        self,
        *,
        budget: Mapping[str, float] | None = None,
        tags: Mapping[str, str] | None = None,
        priority: int | None = None,
    ) -> Self:
        """Return this workflow with options for its runs, to pass to `Agent.start`, `Agent.run` or `Agent.schedule`.

        Example:
            await agent.start(report.with_options(budget={"dollars": 20}), "acme")
            await agent.start(report.with_options(tags={"customer": "acme"}, priority=10), "acme")

        Args:
            budget: Replaces the whole budget that `tallystick.workflow` has declared. Pass `{}` for none.
            tags: Up to 16 names and values, by which `Client.runs` finds the run. Each is printable text of at most 200
                bytes, and a name has no "=". A child also gets the tags of its parent, unless it has another value.
            priority: From 0 to 100. Runs with a higher one get workers and the permits of limits first, but every tenth
                turn goes to the run that has waited longest. The default is that of the parent, or else 0.

        Raises:
            Invalid: An amount is not a finite number above 0, or a tag or the priority is not valid.
        """
        changed = copy.copy(self)
        if budget is not None:
            changed.budget_text, changed.has_own_budget = budget_text(budget), True
        changed.tagging = (self.tagging or Tagging()).changed(tags, priority)
        return changed

    def check_arguments(self, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
        """Raise `TypeError` if the function cannot be called with an agent and these arguments."""
        self._plan_for(args, kwargs)

    def unknown_arguments(self, stored: JSON) -> str:
        """Say which of the stored arguments the function has no parameter for; "" if it knows them all."""
        args, kwargs = read_arguments(stored)
        return self._plan(len(args), *kwargs).unknown

    def with_arguments(
        self, agent: object, stored: JSON, *, fill: Callable[..., Any] | None = None
    ) -> Callable[[], Any]:
        """Return the call of the function with stored arguments, which get the types of their annotations.

        Raises:
            Invalid: an argument doesn't fit its annotation.
        """
        args, kwargs = read_arguments(stored)
        plan, values = self._plan_for(args, kwargs), [*args, *kwargs.values()]
        for name, at in plan.parameters:
            values[at] = self._argument(name, values[at], fill=fill)
        keywords = {name: values[at] for name, at in plan.kwargs.items()}
        return functools.partial(self.function, agent, *[values[at] for at in plan.args], **keywords)

    def classes(self) -> Iterator[type]:
        """Yield the classes that the annotations of its parameters allow, at any depth."""
        return self.types.classes(self._signature.parameters)

    def _argument(self, name: str, stored: Any, *, fill: Callable[..., Any] | None) -> object:
        given = stored.value if isinstance(stored, Input) else stored
        try:
            if isinstance(stored, Input):
                value = self.types.fit(name, stored.value, stored.text)
            else:
                value = self.types.validate(name, stored, is_sent=True)
        except ValueError as error:
            if given is None and (parameter := self._signature.parameters.get(name)) and parameter.default is None:
                return None  # Many programs write `note: str = None`.
            detail = self.types.unfit_fields(name, error)
        else:
            if problem := self.types.renamed_field(name, value, given):
                raise problem
            return self.types.stable(name, value, given, functools.partial(fill, name) if fill else None)
        raise Invalid(
            f"workflow {self.name}: the argument {name!r} does not fit its annotation{detail}. "
            "Start a run with another value. If this run has made calls already, widen the annotation and retry it",
            reason=Reason.SCHEMA_VIOLATION,
            metadata={"field": name},
            advice="",
        )

    def _with_stored(self, arguments: Arguments) -> list[tuple[str, object, JSON]]:
        """Return the name of each argument's parameter, its value, and what is stored for it."""
        args, kwargs = read_arguments(arguments.identity | arguments.details)
        given, stored = [*arguments.args, *[arguments.kwargs[name] for name in kwargs]], [*args, *kwargs.values()]
        return [(name, given[at], stored[at]) for name, at in self._plan_for(args, kwargs).parameters]

    def _plan_for(self, args: Sequence[object], kwargs: Mapping[str, object]) -> _Plan:
        if (plan := self._plan(len(args), *kwargs)).problem:
            unknown = [name for name in _MISTAKEN_KEYWORDS if name in kwargs and name not in self._signature.parameters]
            hint = "".join(f". {_MISTAKEN_KEYWORDS[name]}" for name in unknown if f"'{name}'" in plan.problem)
            raise TypeError(f"workflow {self.name}: {plan.problem}{hint}")
        return plan

    def _problem(self) -> str:
        function, parameters = inspect.unwrap(self.function), list(self._signature.parameters.values())
        if not inspect.isfunction(function) or (parameters and parameters[0].name in ("self", "cls")):
            return "must be a function and no method, since a worker in another process doesn't have the object"
        if is_generator(function):
            return "is a generator function. To report progress, call tallystick.emit"
        if not parameters or parameters[0].kind > inspect.Parameter.POSITIONAL_OR_KEYWORD:
            return "needs a first parameter, which gets the agent"
        if taken := sorted(_OPTIONS_OF_START & self._signature.parameters.keys()):
            return f"has the parameter {taken[0]!r}, which is an option of `start`: rename it"
        if problem := _captured_problem(function):
            return problem
        if not (isinstance(self.max_recoveries, int) and 0 <= self.max_recoveries < 2**31):
            return "needs a whole number from 0 on as max_recoveries"
        return "needs a name: a lambda has none" if self.name in ("", "<lambda>") else ""


class Startable[**P, ResultT](Protocol):
    """For type checkers: a `Workflow` that has the parameters `P` after its agent."""

    def __call__(self, agent: Any, /, *args: P.args, **kwargs: P.kwargs) -> Any: ...
    @property
    def _result(self) -> ResultT: ...


if TYPE_CHECKING:

    class TypedWorkflow[**P, ReturnT, ResultT](Workflow[ResultT]):
        """A workflow with the signature of its function. `Workflow` itself keeps its one type parameter."""

        def __call__(self, *args: P.args, **kwargs: P.kwargs) -> ReturnT: ...

    type AsyncWorkflow[**P, ResultT] = TypedWorkflow[P, Coroutine[Any, Any, ResultT], ResultT]

    class _Decorator(Protocol):
        @overload
        def __call__[**P, ResultT](
            self, function: Callable[P, Coroutine[Any, Any, ResultT]], /
        ) -> AsyncWorkflow[P, ResultT]: ...
        @overload
        def __call__[**P, ResultT](self, function: Callable[P, ResultT], /) -> TypedWorkflow[P, ResultT, ResultT]: ...


@overload
def workflow[**P, ResultT](function: Callable[P, Coroutine[Any, Any, ResultT]], /) -> AsyncWorkflow[P, ResultT]: ...


@overload
def workflow[**P, ResultT](function: Callable[P, ResultT], /) -> TypedWorkflow[P, ResultT, ResultT]: ...


@overload
def workflow(
    *,
    name: str | None = None,
    max_recoveries: int = MAX_RECOVERIES,
    strict: Literal[True] = True,
    budget: Mapping[str, float] | None = None,
) -> _Decorator: ...


def workflow(
    function: Callable[..., Any] | None = None,
    /,
    *,
    name: str | None = None,
    max_recoveries: int = MAX_RECOVERIES,
    strict: Literal[True] = True,
    budget: Mapping[str, float] | None = None,
) -> Any:
    """Make a function a workflow, whose runs are stored so that any worker can execute and continue them.

    `Agent.start` stores a run, and a `Client.worker` calls the function with the agent and the stored arguments. After
    a crash or a long wait, the function runs again from the top (a replay). Its steps, its waits and its reads of its
    own agent then return what they returned before, and its writes to the agent are not repeated. Put everything else
    that has an effect or can change into a `tallystick.step`, and ask models in a `tallystick.model_call`.

    A replay does nothing new until it has repeated the calls that the run has made. If changed code can't do that, the
    run is held, and `RunInfo.detail` says which line of code would let it continue. See also `Agent.patched`.

    If the function fails while steps are still in an attempt, as the siblings of a failed step in `asyncio.gather` are,
    the run ends only when these attempts have stored their results and usage. The same goes for a function that
    returns, if the run has a budget or uses limits. The attempts may still make calls of their own, but no other call
    or attempt begins. A step that only waits, such as for a person or a permit, doesn't delay the end. A cancel or the
    run's `timeout` interrupts the async steps without changing the run's outcome. After ten minutes they are
    interrupted too, and the run gets a warning. An unfinished task doesn't reach its `finally` steps until a retry
    continues it, so a failed run warns if that task has made an effect. `asyncio.TaskGroup` lets it clean up at once.

    Equal steps or questions are known only by their order. If threads call them in parallel, or tasks that also
    wait for something other than the run's calls, a replay could swap their results. So the later call
    raises `Invalid` if it is a new question or effect, unless it is handling an error, and otherwise gives a warning.
    In a race or in a framework's agent, only a replay warns, and no call is refused. A plain run logs that warning when
    it is continued.

    Example:
        @tallystick.workflow
        async def remind(agent, text):
            await agent.sleep(timedelta(days=3))
            await send_mail(text)  # This function is a step.

    Args:
        name: The name under which runs are stored and workers find the function. The default is the function's name.
        max_recoveries: A run fails with `WorkersLost` if it loses more workers than this without completing a step.
        strict: Has no effect, and can't be turned off. A run whose arguments don't fit their annotations fails.
        budget: Amounts for up to 32 figures of `tallystick.usage`, such as `{"dollars": 5}`. Once a run and its
            descendants have used one of them up, they are all cancelled. Steps that are in progress can use more.
            An open run that began without a budget gets this one when a worker that could execute it takes the run or
            one of its descendants. The successors of `Agent.continue_as` share the run's budget.

    Raises:
        Invalid: The function is a method, a generator or a nested function that has captured values, or it has a
            parameter named `id`, `at`, `timeout` or `if_busy`, which are the options of `Agent.start`.
    """
    if not strict:
        raise Invalid(
            "strict=False no longer exists, since a workflow's arguments must fit their annotations. Remove it, and "
            "widen the annotation of a parameter that has to accept other values",
            metadata={"field": "strict"},
        )
    if function is None:
        return functools.partial(Workflow, name=name, max_recoveries=max_recoveries, budget=budget)
    return Workflow(function, name, max_recoveries, budget)


def workflows_in(*starts: object) -> Iterator[Workflow[Any]]:
    """Yield the workflows among these objects, then those of the modules among them and of the modules they import."""
    left, seen = deque(starts), set()
    while left:
        item = left.popleft()
        # Libraries have lazy modules and proxies, which `vars` and `isinstance` would set off.
        if issubclass(type(item), Workflow):
            found = cast("Workflow[Any]", item)
            yield found if any(found is each for each in starts) else found.declared
        elif issubclass(type(item), ModuleType) and id(item) not in seen:
            seen.add(id(item))
            left += names_in(cast("ModuleType", item))


def with_neighbours(workflow: Workflow[Any]) -> dict[str, Workflow[Any]]:
    """Return it and the workflows that its module and theirs have, by name. Of two with one name, the nearer counts."""
    found, seen, left = {workflow.name: workflow}, set(), [workflow]
    for each in left:
        if id(names := inspect.unwrap(each.function).__globals__) not in seen:
            seen.add(id(names))
            left.extend(found.setdefault(other.name, other) for other in workflows_in(*names.values()))
    return found


def arrives_unchanged(workflow: Workflow[Any], args: Sequence[object], kwargs: Mapping[str, object]) -> bool:
    """Return whether these arguments can be stored, and a run would get them as they are."""
    try:
        stored_call(workflow, args, kwargs)[1].to_store()
    except Invalid:
        return False
    return True


def budget_of(named: Workflow[Any] | str) -> bytes:
    """Return the budget to send with a start. A run that is started by name gets that of its first worker."""
    return b"" if isinstance(named, str) else named.budget_text


def stored_call(
    named: Workflow[Any] | str, args: Sequence[object], kwargs: Mapping[str, object]
) -> tuple[str, Arguments]:
    """Return the name of a workflow and its arguments as they are stored.

    Raises:
        TypeError: the arguments do not fit the function.
        Invalid: it is no workflow, or an argument is not JSON or wouldn't arrive equal.
    """
    if isinstance(named, Workflow):
        named.check_arguments(args, kwargs)
    elif not isinstance(named, str):
        raise Invalid("this needs a workflow or its name: decorate the function with @tallystick.workflow")
    name = str.__str__(named) if isinstance(named, str) else named.name  # It may be a `TaggedName`.
    check_text(workflow=name)
    try:
        arguments = Arguments.of(args, kwargs, None if isinstance(named, str) else named.types)
        for each in named._with_stored(arguments) if isinstance(named, Workflow) else ():  # noqa: SLF001
            cast("Workflow[Any]", named).types.check(*each)
    except Invalid as error:
        if error.reason is Reason.VALUE_LOST:
            raise held_if_old(error) from None
        text = f"an argument of workflow {name}: {error.message}. Connections belong in globals"
        raise Invalid(text, reason=error.reason, metadata=error.metadata) from None
    return name, arguments


def _captured_problem(function: Callable[..., object]) -> str:
    """Describe the first variable of an outer function that it uses, but for functions, classes and modules."""
    for name, value in captured(function).items():
        if not (callable(value) or inspect.ismodule(value)):
            remedy = "pass it as an argument"
            if isinstance(value, Limit):
                remedy = f"write `{name} = tallystick.Limit(...)` at the top level of the module or in the workflow"
            return f"has captured {name!r}, which a worker in another process doesn't have: {remedy}"
    return ""
