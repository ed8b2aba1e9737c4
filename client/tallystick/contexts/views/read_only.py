"""The lists and dicts that views return. They are copies, so a change to them would be lost, and is refused."""

from __future__ import annotations

from typing import Any, NoReturn, cast

from tallystick.contexts.views.edit_record import refused
from tallystick.errors import Invalid, Reason


def read_only[T](value: T) -> T:
    """Return an equal value in which no list or dict can be changed. Copies of those are ordinary ones."""
    if isinstance(value, dict):
        return cast("T", _ReadOnlyDict({key: read_only(item) for key, item in value.items()}))
    if isinstance(value, list):
        return cast("T", _ReadOnlyList(map(read_only, value)))
    return value


def _refuse(*_args: object, **_kwargs: object) -> NoReturn:
    raise refused(
        Invalid(
            "a list or dict that was read from a context can't be changed, since the context wouldn't get the change",
            reason=Reason.INVALID_OPERATION,
            advice='Assign a new value, as in `tasks["t1"] = tasks["t1"] | {"status": "done"}`, or call `set` on a '
            "board or register. `copy.deepcopy` gives a value that you can change.",
        )
    )


class _ReadOnlyDict(dict[str, Any]):
    __slots__ = ()
    __setitem__ = __delitem__ = clear = pop = popitem = setdefault = update = _refuse

    def __ior__(self, other: Any) -> Any:  # type: ignore[misc]
        """Return a new dict, as for a tuple, so that `view[key] |= more` works."""
        return self | dict(other)

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


class _ReadOnlyList(list[Any]):
    __slots__ = ()
    __setitem__ = __delitem__ = __imul__ = _refuse
    append = clear = extend = insert = pop = remove = reverse = sort = _refuse

    def __iadd__(self, other: Any) -> Any:  # type: ignore[misc]
        """Return a new list, so that `view[key] += more` works."""
        return [*self, *other]

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)
