"""Find the classes that a stored error names, among those that the program has imported."""

from __future__ import annotations

import sys
from collections.abc import Container, Iterator
from functools import lru_cache
from typing import Any, Final
from weakref import WeakSet

from tallystick._util.lazy_imports import import_pending
from tallystick.runs.call_identity.identity import module_name

_LOCAL: Final = "<locals>"

_LOCAL_BASES: Final = 200
"""Maximum number of the bases that `with_local_bases` adds, since Python needs cubic time to order them."""


class _Unannounced:
    """A base that keeps the other bases from hearing of a subclass, which they might register or refuse."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        pass


def class_name(kind: type) -> list[str]:
    """Return the names of a class's module and of the class."""
    module = str(getattr(kind, "__module__", ""))  # Some classes of extension modules have a descriptor here.
    return [module.replace("__mp_main__", "__main__"), kind.__qualname__]


def error_classes(kind: type) -> list[list[str]]:
    """Return the names of a class of errors and of its bases."""
    found: list[list[str]] = []
    for names in (class_name(each) for each in kind.__mro__ if issubclass(each, BaseException)):
        if not (_LOCAL in names[1] and names in found):  # `with_local_bases` repeats such names.
            found.append(names)
    return found


def find_class(names: list[str], base: type, script: str = "") -> Any:
    """Return the class with these names if this process has it, or None.

    A file may run as a script in one process and be imported in another. Its classes are then found by the name of the
    file, as its steps are. The errors of Tallystick itself are found in whichever of its modules they now are.

    Args:
        script: the module that `__main__` stood for in the process that stored the names. 0.3.0 didn't store it, so
            the classes of its scripts are found if no other class has their name.
    """
    if found := _in_module(names, base):
        return found
    import_pending(names[0])
    file, namesakes = (script if names[0] == "__main__" else names[0]).rpartition(".")[2], []
    for kind in _classes_named(names[1], base):  # It may be defined in a class or a function, or at run time.
        if class_name(kind) == names or (base is BaseException and _is_ours(names) and _is_ours(class_name(kind))):
            return kind
        if "__main__" in (class_name(kind)[0], names[0]):
            namesakes.append(kind)
    if not file and len(namesakes) == 1:
        return namesakes[0]
    return next((each for each in namesakes if module_name(each).rpartition(".")[2] == file), None)


def namesake(kind: type[BaseException], classes: list[list[str]]) -> type[BaseException]:
    """Return the class, or its subclass with the stored bases. Pydantic AI gives subclasses the name of their base."""
    for each in type.__subclasses__(kind):
        if error_classes(each) == classes:
            return each if class_name(each) == class_name(kind) and not issubclass(each, _Unannounced) else kind
    return kind


def stand_in(classes: list[list[str]], script: str) -> type[BaseException]:
    """Return a class with these names and bases. Those that this process lacks are replaced by empty ones."""
    bases: tuple[Any, ...] = ()
    for names in reversed(classes[: classes.index(class_name(BaseException)) + 1]):
        bases = (find_class(names, BaseException, script) or _empty_class(names[0], names[1], bases), *bases)
    kind: type[BaseException] = bases[0]
    return kind


def twin(kind: type, *others: type, **methods: object) -> type:
    """Return a subclass with the same names, which has `others` as further bases."""
    names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    return _subclass(kind.__name__, (kind, *others), **names, **methods)


def local_error_classes() -> WeakSet[type]:
    """Return the classes of errors that functions have defined so far."""
    return WeakSet(each for each in _subclasses(BaseException) if _LOCAL in each.__qualname__)


def with_local_bases(kind: type, earlier: Container[type]) -> type:
    """Return a class that an `except` catches whichever call of a function has defined the class that it names.

    A function defines another class in each call, and nothing says which of several concurrent runs has made a call.

    Args:
        earlier: the classes that existed before this execution began, so that its code hasn't defined them.

    Raises:
        TypeError: there are too many such classes, or they can't have a common subclass.
    """
    bases = [
        each
        for names in error_classes(kind)
        if _LOCAL in names[1]
        for each in _classes_named(names[1], BaseException)
        if class_name(each) == names and each not in earlier and not issubclass(kind, each)
    ]
    if len(bases) > _LOCAL_BASES:
        raise TypeError(f"more than {_LOCAL_BASES} classes have the name {kind.__qualname__}")
    return twin(kind, *bases) if bases else kind


def why_uncertain(classes: list[list[str]], script: str) -> str:
    """Say why an `except` that names an error's class may not catch its rebuilt copy, or return ""."""
    if _in_module(names := classes[0], BaseException):
        return ""
    namesakes = list(_classes_named(names[1], BaseException))
    if find_class(names, BaseException, script) is None:
        # Otherwise its module hasn't been imported, so the code can't name it either.
        may_be_named = names[0] in sys.modules or any(_has_bases(each, classes) for each in namesakes)
        return "this process has no class of that name" if may_be_named else ""
    # `with_local_bases` sees to the classes that a function defines.
    is_ambiguous = _LOCAL not in names[1] and sum(error_classes(each) == classes for each in namesakes) > 1
    return "this process has several classes of that name" if is_ambiguous else ""


def _is_ours(names: list[str]) -> bool:
    return names[0].startswith("tallystick.")


def _has_bases(kind: type, classes: list[list[str]]) -> bool:
    return [name for _, name in error_classes(kind)] == [name for _, name in classes]


def _in_module(names: list[str], base: type) -> type | None:
    found = getattr(sys.modules.get(names[0]), "__dict__", {}).get(names[1])
    return found if isinstance(found, type) and issubclass(found, base) else None


def _classes_named(name: str, base: type) -> Iterator[type]:
    return (each for each in _subclasses(base) if each.__qualname__ == name)


def _subclasses(base: type) -> Iterator[type]:
    """Yield each subclass once, and newer ones first, but none that this module has made."""
    left, seen = [base], set[int]()
    while left:
        if id(kind := left.pop()) not in seen and not issubclass(kind, _Unannounced):
            seen.add(id(kind))
            left += type.__subclasses__(kind)
            yield kind


@lru_cache(maxsize=1000)
def _empty_class(module: str, name: str, bases: tuple[type, ...]) -> type:
    return _subclass(name.rpartition(".")[2], bases, __module__=module, __qualname__=name)


def _subclass(name: str, bases: tuple[type, ...], **members: object) -> type:
    is_marked = any(issubclass(each, _Unannounced) for each in bases)
    return type(name, bases if is_marked else (_Unannounced, *bases), {"__slots__": (), **members})
