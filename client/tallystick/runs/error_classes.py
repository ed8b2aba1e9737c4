"""Find the classes that a stored error names, among those that this process already has."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import lru_cache
from typing import Any

from tallystick.runs.identity import module_name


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
    return [class_name(each) for each in kind.__mro__ if issubclass(each, BaseException)]


def find_class(names: list[str], base: type, script: str = "") -> Any:
    """Return the class with these names if this process has it, or None.

    A file may run as a script in one process and be imported in another. Its classes are then found by the name of the
    file, as its steps are.

    Args:
        script: the module that `__main__` stood for in the process that stored the names. 0.3.0 didn't store it, so
            the classes of its scripts are found if no other class has their name.
    """
    if found := _in_module(names, base):
        return found
    file, namesakes = (script if names[0] == "__main__" else names[0]).rpartition(".")[2], []
    for kind in _classes_named(names[1], base):  # It may be defined in a class or a function, or at run time.
        if class_name(kind) == names:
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


def twin(kind: type, **methods: object) -> type:
    """Return a subclass with the same names."""
    return _subclass(kind.__name__, (kind,), __module__=kind.__module__, __qualname__=kind.__qualname__, **methods)


def why_uncertain(classes: list[list[str]], script: str) -> str:
    """Say why an `except` that names an error's class may not catch its rebuilt copy, or return ""."""
    if _in_module(names := classes[0], BaseException):
        return ""
    namesakes = list(_classes_named(names[1], BaseException))
    if find_class(names, BaseException, script) is None:
        # Otherwise its module hasn't been imported, so the code can't name it either.
        may_be_named = names[0] in sys.modules or any(_has_bases(each, classes) for each in namesakes)
        return "this process has no class of that name" if may_be_named else ""
    # A function makes another class in each call, and the newest one is taken.
    is_ambiguous = "<locals>" not in names[1] and sum(error_classes(each) == classes for each in namesakes) > 1
    return "this process has several classes of that name" if is_ambiguous else ""


def _has_bases(kind: type, classes: list[list[str]]) -> bool:
    return [name for _, name in error_classes(kind)] == [name for _, name in classes]


def _in_module(names: list[str], base: type) -> type | None:
    found = getattr(sys.modules.get(names[0]), "__dict__", {}).get(names[1])
    return found if isinstance(found, type) and issubclass(found, base) else None


def _classes_named(name: str, base: type) -> Iterator[type]:
    """Yield each subclass with this name once, but none that this module has made."""
    left, seen = [base], set[int]()
    while left:
        if id(kind := left.pop()) not in seen and not issubclass(kind, _Unannounced):
            seen.add(id(kind))
            left += type.__subclasses__(kind)
            if kind.__qualname__ == name:
                yield kind


@lru_cache(maxsize=1000)
def _empty_class(module: str, name: str, bases: tuple[type, ...]) -> type:
    return _subclass(name.rpartition(".")[2], bases, __module__=module, __qualname__=name)


def _subclass(name: str, bases: tuple[type, ...], **members: object) -> type:
    is_marked = any(issubclass(each, _Unannounced) for each in bases)
    return type(name, bases if is_marked else (_Unannounced, *bases), {"__slots__": (), **members})
