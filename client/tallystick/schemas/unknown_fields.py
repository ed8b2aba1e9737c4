"""Keep fields of a stored state that a program's model does not know, when the program saves the state.

While a new version of a program is rolled out, the old one reads states with fields that its model leaves out. A save
of the model would delete them.

- A field is known if `model_dump` returns it, by name or by alias. Known fields that the saved state lacks are deleted.
- Items of a list are matched by their known fields, so an unknown field stays with its item.
- Pydantic itself is not imported.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from tallystick._model.json import JSON, decode, encode
from tallystick.errors import Invalid
from tallystick.history.diff import canonical, same
from tallystick.schemas.pydantic_models import Model, read_model

COMPARED_PAIRS: Final = 20_000
"""Maximum number of pairs of changed list items that are compared to find out which belong together."""

type _Dump = Callable[..., JSON]


def keep_unknown_fields(stored: JSON, saved: JSON, models: Iterable[type[Model]]) -> JSON:
    """Return the state to save, with the fields of the stored one that the models do not know.

    Args:
        models: those with which the program has read the state. One that could not have returned `saved` is ignored.
    """
    if not _lacks_fields(stored, saved):
        return saved
    fitting = [model for model in models if not _lacks_fields_of(saved, _views(model, saved))]
    views = [view for model in fitting for view in _views(model, stored)]
    if not views:
        return saved
    result = _keep(stored, saved, views)
    # An unknown field may be another name of a known one, and would then win over it.
    reads_same = all(
        same_view for model in fitting for same_view in _compare(_views(model, saved), _views(model, result))
    )
    return result if reads_same else saved


def keep_unread_fields(stored: JSON, read: JSON, saved: JSON) -> JSON:
    """Do the same for a type that is no model, such as a dataclass. `read` is what it took of the stored state."""
    return _keep(stored, saved, [read]) if _lacks_fields(stored, read) else saved


def _views(model: type[Model], state: JSON) -> list[JSON]:
    """Return what `model_dump` returns of a state, by names and by aliases; nothing if the state does not fit.

    Also nothing if the model has its own `model_dump` without these arguments, or one that does not return JSON.
    """
    try:
        read = read_model(model, state)
        dump: _Dump | None = getattr(read, "model_dump", None)
        return [decode(encode(dump(mode="json", by_alias=by_alias))) for by_alias in (False, True)] if dump else []
    except ValueError, TypeError, Invalid:
        return []


def _compare(before: Sequence[JSON], after: Sequence[JSON]) -> list[bool]:
    return [len(before) == len(after)] + [same(one, other) for one, other in zip(before, after, strict=False)]


def _lacks_fields(stored: JSON, saved: JSON) -> bool:
    """Return whether the saved state may lack a field of the stored one. Cheap, since it seldom does."""
    if isinstance(stored, dict) and isinstance(saved, dict):
        return any(key not in saved or _lacks_fields(value, saved[key]) for key, value in stored.items())
    if isinstance(stored, list) and isinstance(saved, list):
        return len(stored) > len(saved) or any(map(_lacks_fields, stored, saved, strict=False))
    return False


def _lacks_fields_of(saved: JSON, views: Sequence[JSON]) -> bool:
    """Return whether no model could have returned this state, since it has fields that the views lack."""
    if not views:
        return True
    if isinstance(saved, dict):
        members = [_members(views, key) for key in saved]
        return any(not inner or _lacks_fields_of(saved[key], inner) for key, inner in zip(saved, members, strict=True))
    if isinstance(saved, list):
        items = [_items(views, index, len(saved)) for index in range(len(saved))]
        return any(not inner or _lacks_fields_of(item, inner) for item, inner in zip(saved, items, strict=True))
    return False


def _members(views: Sequence[JSON], key: str) -> list[JSON]:
    return [view[key] for view in views if isinstance(view, dict) and key in view]


def _items(views: Sequence[JSON], index: int, length: int) -> list[JSON]:
    return [view[index] for view in views if isinstance(view, list) and len(view) == length]


def _keep(stored: JSON, saved: JSON, views: Sequence[JSON]) -> JSON:
    """Return the saved value with the unknown fields of the stored one, of which the model has these views."""
    if isinstance(stored, dict) and isinstance(saved, dict):
        kept = {key: value for key, value in stored.items() if key not in saved and not _members(views, key)}
        known = {
            key: _keep(stored[key], value, _members(views, key)) if key in stored and _members(views, key) else value
            for key, value in saved.items()
        }
        return known | kept
    if isinstance(stored, list) and isinstance(saved, list):
        read = [_items(views, index, len(stored)) for index in range(len(stored))]
        if not all(read):  # the model has another list
            return saved
        pairs = _pairs(read, saved)
        return [
            _keep(stored[pairs[index]], item, read[pairs[index]]) if index in pairs else item
            for index, item in enumerate(saved)
        ]
    return saved


def _pairs(read: Sequence[Sequence[JSON]], saved: Sequence[JSON]) -> dict[int, int]:
    """Return which items of a list, given by their views, belong to those of the saved one, by index."""
    unpaired: dict[bytes, list[int]] = {}
    for index, views in enumerate(read):
        for text in set(map(canonical, views)):
            unpaired.setdefault(text, []).append(index)
    pairs: dict[int, int] = {}
    for index, item in enumerate(saved):
        equal = unpaired.get(canonical(item))
        if equal:
            pairs[index] = equal.pop(0)
    rest = set(range(len(read))) - set(pairs.values())
    changed = [index for index in range(len(saved)) if index not in pairs]
    if len(rest) * len(changed) > COMPARED_PAIRS:
        return pairs | {index: index for index in changed if index in rest}
    for index in changed:
        scores = [(_likeness(read[other], saved[index]), other == index, other) for other in rest]
        score, _, likest = max(scores, default=(0, False, 0))
        if score:
            pairs[index] = likest
            rest.remove(likest)
    return pairs


def _likeness(views: Sequence[JSON], item: JSON) -> int:
    """Return how many fields two objects have in common."""
    return max(
        sum(key in item and same(value, item[key]) for key, value in view.items())
        if isinstance(view, dict) and isinstance(item, dict)
        else 0
        for view in views
    )
