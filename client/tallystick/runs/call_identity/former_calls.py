"""Find a call that was stored before it gained an optional parameter, an optional field or `identified_by`.

Only a digest of the arguments is stored. So the parameters and fields that have their defaults are left out, the
likeliest first, until the digest is that of a stored call. A match proves that the stored call lacked just these,
unless it had another class with the remaining fields. So the classes are stored too.

Pydantic turns 40 into 40.0 for a field of type `float`, and it may be installed or removed while a run is open. So a
call that is still not found is tried with its whole numbers in their other spelling.
"""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
from collections import defaultdict
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final, NamedTuple, cast

from tallystick._model.json import JSON, encode
from tallystick._model.serialize import argument_json
from tallystick.errors import Invalid
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import CHILD, call_digest, call_name, call_parts, once_name
from tallystick.runs.history import RunHistory
from tallystick.runs.log import RunLog
from tallystick.runs.outliving_steps import once_classes
from tallystick.runs.serialization.lookalikes import class_mark
from tallystick.runs.step_function import StepCall, StepFunction

FORMER_CALLS: Final = 4096
"""Maximum number of combinations of optional parameters and fields that a replay leaves out to find a stored call."""

FORMER_BYTES: Final = 32 * 1024 * 1024
"""Maximum size of the arguments of all those combinations together. Each single parameter and field is always tried."""

FORMER_RUNS: Final = 128
"""Maximum number of combinations of optional fields that a plain run leaves out to find an open run."""

SPELLINGS: Final = 128
"""Maximum number of combinations of integers, and of whole floats, that a replay respells to find a stored call."""

SPELLING_BYTES: Final = 1024 * 1024
"""Maximum size of the arguments of all those combinations together. The first one is always tried."""

type _Number = tuple[Any, Any, str]
"""The JSON object or array that holds a whole number, its key or index there, and the name of the field around it."""

type _Member = tuple[type | None, str]
"""A class and the JSON name of its field, or None and a parameter."""

type _Defaults = dict[_Member, list[dict[str, JSON]]]
"""The JSON objects in which each member has its default."""


class Values(NamedTuple):
    """The objects in a call that is no step, such as a message or the arguments of a child.

    Attributes:
        json: what stands for them in the call's identity. The search changes it for a moment.
        is_sent: the call sends this very JSON, so it can repeat an unfinished former call without the new fields.
    """

    objects: object
    json: JSON
    is_sent: bool = True


async def take_former(call: Call, run: str, stored: RunHistory) -> None:
    """Give a counted call that isn't stored the digest and the count that earlier code has stored for it, if any."""
    scope = call.caller.scope
    if stored.find(call_name(run, call.label, call.digest, call.count)):
        return
    if not (others := {call_parts(each.name)[1] for each in stored.unasked(scope, call.label)} - {call.digest}):
        return
    is_sent = call.values is not None and call.values.is_sent
    digests = _former_digests(call, others) if _may_have_changed(call) else {}
    if await _take(call, digests, stored):
        if is_sent:
            _remove(digests[call.digest])
        return
    spellings = _spellings(call, others)
    if await _take(call, {digest: {} for digest in spellings}, stored) and is_sent:
        _respell(spellings[call.digest])


def _spellings(call: Call, stored: Collection[str]) -> dict[str, list[_Number]]:
    """Return those of the stored digests that the call has with 40 in place of 40.0, or the other way round."""
    found: dict[str, list[_Number]] = {}
    for arguments, _, digest_now in _forms(call):
        for numbers in _numbers_to_respell(arguments):
            _respell(numbers)
            digest = digest_now()
            _respell(numbers)
            if digest in stored:
                found.setdefault(digest, numbers)
    return found


async def _take(call: Call, digests: dict[str, _Defaults], stored: RunHistory) -> bool:
    """Let a call take the first unasked one that has one of these digests and fits it. Return False without one."""
    if not digests:
        return False
    await asyncio.sleep(0)  # A parallel call with just those arguments has the better right.
    # An effect key must not be used with other content. A plain child has no key, and continues its former run.
    needs_result = call.values and not call.values.is_sent and not call.label.startswith(CHILD)
    for each in stored.unasked(call.caller.scope, call.label):
        digest = call_parts(each.name)[1]
        if digest not in digests or each.origin.module in call.twins:
            continue
        has_result = each.step is not None and each.step.is_completed
        if has_classes(each.origin.classes, _classes(digests[digest])) and (has_result or not needs_result):
            call.digest, call.count = digest, call.caller.scope.counts.next(digest)
            return True
    return False


def former_runs(values: object, arguments: JSON, identity: Callable[[JSON], str]) -> dict[str, set[str]]:
    """Return the identities that a plain run had if a class has gained optional fields, each with those classes."""
    defaults = _field_defaults(values, arguments)
    most = min(FORMER_RUNS, 2 * len(defaults))  # These are the single fields, and the last ones.
    found: dict[str, set[str]] = {}
    for left_out in filter(None, _leaving_out(defaults, most)):
        found.setdefault(identity(arguments), _classes(left_out))  # Later ones add fields inside what is left out.
    return found


async def former_once_name(step: StepFunction, values: Sequence[object], log: RunLog) -> str | None:
    """Return the name under which a step with `once_per` was begun before a class gained optional fields, if any."""
    own, converted = step.once_name(values), argument_json(values)
    formers = former_runs(values, converted, lambda each: once_name(step.label, cast("list[JSON]", each)))
    names = [own, *formers] if formers else []
    used = await log.used_prefixes([name[:-1] for name in names]) if names else []  # A name isn't its own prefix.
    for name in names:
        if name[:-1] in used and (found := await log.find(name)):
            if name == own:
                return None
            if has_classes(await once_classes(log, found), formers[name]):
                return name
    return None


def has_classes(stored: str, changed: set[str]) -> bool:
    """Return whether stored arguments had the classes whose fields were left out. 0.3.0 stored no classes."""
    return not stored or changed <= set(stored.split(","))


def _may_have_changed(call: Call) -> bool:
    if call.step:
        return call.step.step.identified_by is not None or bool(_defaults(call.step, call.step.given))
    return bool(call.values and _field_defaults(call.values.objects, call.values.json))


def _former_digests(call: Call, stored: Collection[str]) -> dict[str, _Defaults]:
    """Return those of the stored digests that this call had in earlier code, each with what it lacked then."""
    found: dict[str, _Defaults] = {}
    for arguments, defaults, digest_now in _forms(call):
        most = max(1 + len(defaults), min(FORMER_CALLS, FORMER_BYTES // len(encode(arguments))))
        with closing(_leaving_out(defaults, most)) as combinations:
            for left_out in combinations:
                if (digest := digest_now()) in stored:
                    found.setdefault(digest, left_out)
                    if len(found) == len(stored):
                        return found
    return found


def _forms(call: Call) -> Iterator[tuple[JSON, _Defaults, Callable[[], str]]]:
    """Yield each JSON that may have identified a call, with its defaults and a function for its digest."""
    if step_call := call.step:
        for names in dict.fromkeys([step_call.step.identified_by, None]):
            arguments = step_call.step.as_json(step_call.arguments, names)
            digest_now = partial(call_digest, call.label, call.caller.scope.identity, arguments)
            yield arguments, _defaults(step_call, arguments), digest_now
    elif call.values and call.digest_now:
        yield call.values.json, _field_defaults(call.values.objects, call.values.json), call.digest_now


def _numbers_to_respell(arguments: JSON) -> Iterator[list[_Number]]:
    for kind in (float, int):
        if numbers := list(_whole_numbers(arguments, kind)):
            most = min(SPELLINGS, 1 + SPELLING_BYTES // len(encode(arguments)))
            yield from itertools.islice(_subsets(numbers), most)


def _whole_numbers(value: Any, kind: type, field: str = "") -> Iterator[_Number]:
    for key in value if isinstance(value, dict) else range(len(value) if isinstance(value, list) else 0):
        name = key if isinstance(key, str) else field
        if type(value[key]) is not kind:
            yield from _whole_numbers(value[key], kind, name)
        elif abs(value[key]) <= 2**53 and repr(kind(int(value[key]))) == repr(value[key]):  # That leaves out -0.0.
            yield value, key, name


def _subsets(numbers: list[_Number]) -> Iterator[list[_Number]]:
    """Yield all the numbers, then those of some fields, and then any others."""
    yield numbers
    fields: dict[str, list[_Number]] = defaultdict(list)
    for each in numbers:
        fields[each[2]].append(each)
    for groups in (list(fields.values()), [[each] for each in numbers]):
        for size in range(1, len(groups)):
            for chosen in itertools.combinations(groups, size):
                yield [each for group in chosen for each in group]


def _respell(numbers: list[_Number]) -> None:
    for holder, key, _ in numbers:
        holder[key] = float(holder[key]) if isinstance(holder[key], int) else int(holder[key])


def _leaving_out(defaults: _Defaults, most: int) -> Generator[_Defaults]:
    """Remove one combination after another from the JSON objects, and yield it meanwhile."""
    for members in itertools.islice(_combinations(list(defaults)), most):
        left_out = {member: defaults[member] for member in members}
        copies = [(each, dict(each)) for objects in left_out.values() for each in objects]
        try:
            _remove(left_out)
            yield left_out
        finally:
            for each, copy in copies:  # The nodes compare the text, so the order of the keys must stay.
                each.clear()
                each.update(copy)


def _remove(left_out: _Defaults) -> None:
    for (_, key), objects in left_out.items():
        for each in objects:
            del each[key]


def _classes(left_out: _Defaults) -> set[str]:
    return {class_mark(kind) for kind, _ in left_out if kind}


def _combinations(members: list[_Member]) -> Iterator[tuple[_Member, ...]]:
    for size in range(len(members) + 1):
        yield from itertools.combinations(reversed(members), size)
        if size == 1:  # New fields usually stand at the end of their class.
            for kind in dict.fromkeys(kind for kind, _ in members):
                own = tuple(each for each in members if each[0] is kind)
                yield from (own[start:] for start in range(len(own) - 1))


def _defaults(call: StepCall, arguments: dict[str, JSON]) -> _Defaults:
    defaults: _Defaults = defaultdict(list)
    for name, converted in arguments.items():
        _add_fields(call.arguments[name], converted, defaults)
        parameter = call.step.parameters.accepted.parameters[name]
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if not converted if is_variadic else _is_default(converted, parameter.default):
            defaults[None, name].append(arguments)
    return defaults


def _field_defaults(value: object, converted: JSON) -> _Defaults:
    defaults: _Defaults = defaultdict(list)
    _add_fields(value, converted, defaults)
    return defaults


def _add_fields(value: object, converted: JSON, defaults: _Defaults) -> None:
    if isinstance(value, list | tuple) and isinstance(converted, list):
        for item, item_json in zip(value, converted, strict=False):
            _add_fields(item, item_json, defaults)
    elif isinstance(value, Mapping) and isinstance(converted, dict):
        _add_fields(list(value.values()), list(converted.values()), defaults)
    elif getattr(type(value), "__pydantic_root_model__", False):
        _add_fields(getattr(value, "root", None), converted, defaults)
    elif isinstance(converted, dict):
        for name, key, has_default in _fields(value, converted):
            _add_fields(getattr(value, name, None), converted[key], defaults)
            if has_default:
                defaults[type(value), key].append(converted)


def _fields(value: Any, converted: dict[str, JSON]) -> Iterator[tuple[str, str, bool]]:
    """Yield the name and the JSON name of each field of a dataclass or a model, and whether it has its default."""
    is_dataclass = dataclasses.is_dataclass(value)
    fields = {each.name: each for each in dataclasses.fields(value)} if is_dataclass else None
    for name, field in (fields or getattr(type(value), "model_fields", {})).items():
        if (key := getattr(field, "serialization_alias", None) or name) in converted:
            default = field.default
            if callable(field.default_factory):
                with suppress(TypeError):  # The factory wants the other fields.
                    default = field.default_factory()
            is_unset = not is_dataclass and name not in value.model_fields_set
            yield name, key, is_unset or _is_default(converted[key], default)


def _is_default(converted: JSON, default: object) -> bool:
    try:
        return argument_json(default) == converted
    except Invalid:  # It is a marker for "no default".
        return False
