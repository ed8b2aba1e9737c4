"""What a trial knows of its original. As JSON, this is the format of `RunHandle.export`.

Values are kept as the text that the store has, so they have references in place of secrets.
"""

from __future__ import annotations

import codecs
import os
from pathlib import Path
from typing import Annotated, Any, Final, Literal, cast

import msgspec
from msgspec import Raw

from tallystick._common.private_files import open_private
from tallystick._model.json import JSON, decode, to_time
from tallystick._model.log import Operation, OperationKind
from tallystick._model.shaped import Shaped, with_stored_shape
from tallystick.errors import Invalid, Reason
from tallystick.runs.call_identity.identity import call_parts
from tallystick.workflows.run_calls import RunCall

FORMAT: Final = 1
EXPORT_BYTES: Final = 48 * 1024 * 1024
"""Maximum size of a run's export, and of the history that a trial gets."""

NULL: Final = Raw(b"null")
_NOTHING: Final = Raw()
_KIND: Final = "tallystick.run"
_AGAIN: Final = "Write it again with `run.export`."

type _Count = Annotated[int, msgspec.Meta(ge=0, le=2**47)]


class Change(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """A mutation of the original's state. Each operation has its kind, its path, and its value as JSON text."""

    seq: _Count
    operations: list[tuple[OperationKind, str, str]]
    version: _Count = 0

    def to_apply(self) -> list[Operation]:
        return [Operation(kind, path, value.encode()) for kind, path, value in self.operations]


class Record(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """One call. Most fields are those of `RunCall`.

    Attributes:
        origin: its `Origin`, which has the digests of its arguments.
        failure: the error that it has raised, as `stored_error` returns it.
        cut_s: how long it had run when the code cut it off.
        changes: those of the state since the end of the call before it.
    """

    id: str
    name: str
    kind: Literal["model", "tool", "step", "question", "wait", "store"]
    status: Literal["done", "failed", "open"]
    parent: str = ""
    origin: str = ""
    begun_unix_ms: _Count = 0
    ended_unix_ms: _Count = 0
    begun_seq: _Count = 0
    ended_seq: _Count = 0
    result: Raw = NULL
    shape: dict[str, Any] = {}
    error: str = ""
    failure: Raw = _NOTHING
    cut_s: Annotated[float, msgspec.Meta(ge=0, le=1e9)] = 0
    usage: dict[str, float] = {}
    request: Raw = _NOTHING
    changes: list[Change] = []

    @property
    def has_outcome(self) -> bool:
        return self.status == "done" or bool(len(self.failure))

    @property
    def digest(self) -> str:
        """What equal calls have in common; "" for a step that outlives its run."""
        return self.id.rsplit(":", 2)[-2] if self.id.startswith("run::") else ""

    def set_result(self, text: bytes) -> None:
        self.result, self.shape = split_result(text)


class State(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """The state of an agent at a seq, with its schema version."""

    value: Raw
    seq: _Count = 0
    version: _Count = 0


class Case(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A run with all that a trial needs of it.

    Attributes:
        states: by their agents, the run's own state at its start and its conversations. Its own is missing if
            retention has removed it.
        earlier: the steps with `once_per` that other runs had made, and whose results this one may have got.
    """

    kind: str = _KIND
    format: int = FORMAT
    namespace: str
    agent: str
    id: str
    workflow: str
    token: str
    schedule: str
    status: str
    arguments: Raw
    result: Raw
    shape: dict[str, Any] = {}
    error: str
    usage: dict[str, float]
    states: dict[str, State]
    calls: list[Record]
    earlier: list[Record]

    def text(self, *, indent: int = -1) -> bytes:
        """Return it as JSON. Raises `Invalid` if that is too large."""
        text = msgspec.json.format(msgspec.json.encode(self), indent=indent)
        check_size(len(text), f"the history of run {self.id!r}")
        return text

    def run_calls(self) -> list[RunCall]:
        """Return the calls as people read them."""
        depths, calls = {"": -1}, []
        for index, each in enumerate(self.calls):
            depth = depths[each.id] = depths.get(each.parent, -1) + 1
            fields: dict[str, Any] = {name: getattr(each, name) for name in _SHARED_FIELDS}
            if len(each.request):
                fields["_request"] = lambda text=bytes(each.request): decode(text)
            begun, ended = to_time(each.begun_unix_ms), to_time(each.ended_unix_ms) if each.ended_unix_ms else None
            calls.append(RunCall(index, begun=begun, ended=ended, depth=depth, result=value_of(each.result), **fields))
        return calls


_SHARED_FIELDS: Final = ("id", "name", "kind", "status", "parent", "error", "usage")


class _Head(msgspec.Struct):
    kind: object = None
    format: object = None


def value_of(text: Raw) -> JSON:
    """Return a value with its references to secrets."""
    return decode(bytes(text))


def split_result(text: bytes) -> tuple[Raw, dict[str, Any]]:
    """Return the JSON of a stored result, and its shape."""
    shaped = with_stored_shape(None, text)
    return Raw(text.rstrip(b" \t") or b"null"), shaped.shape if isinstance(shaped, Shaped) else {}


def check_size(size_bytes: int, what: str) -> None:
    if size_bytes > EXPORT_BYTES:
        text = f"{what} is too large for an export or a trial, whose limit is {EXPORT_BYTES // 2**20} MiB"
        raise Invalid(text, reason=Reason.TOO_LARGE, metadata={"limit": str(EXPORT_BYTES)}, advice="")


def write_file(path: str | os.PathLike[str], case: Case) -> None:
    """Write a case for people and diffs to read. Requests are left out, since no trial needs them."""
    calls = [msgspec.structs.replace(each, request=_NOTHING) for each in case.calls]
    text = msgspec.structs.replace(case, calls=calls).text(indent=1)
    with open_private(Path(path), "wb") as file:
        file.write(text)


def read_file(path: str | os.PathLike[str]) -> Case:
    """Return the case in an exported file. Raises `Invalid` if it has none, and `OSError` if it can't be read."""
    with Path(path).open("rb") as file:
        text = file.read(EXPORT_BYTES + 1)
    check_size(len(text), what := f"the file {os.fspath(path)}")
    return parse(text.removeprefix(codecs.BOM_UTF8), what)


def parse(text: bytes, what: str) -> Case:
    """Return the case in JSON text. Raises `Invalid` if it has none."""
    try:
        text.decode()
        head = msgspec.json.decode(text, type=_Head)
    except (ValueError, RecursionError) as error:
        why = "it isn't UTF-8" if isinstance(error, UnicodeError) else str(error)
        raise Invalid(f"{what} is damaged, or is not the export of a run: {why}", advice=_AGAIN) from None
    if head.kind != _KIND:
        raise Invalid(f"{what} is not the export of a run", advice="Write one with `run.export`.")
    if type(head.format) is int and head.format > FORMAT:
        message = f"{what} has format {head.format}, and this version reads format {FORMAT}"
        raise Invalid(message, advice="Upgrade tallystick.")
    try:
        case = msgspec.json.decode(text, type=Case)
        _check(case)
    except (ValueError, RecursionError) as error:
        raise Invalid(f"{what} is a damaged export: {str(error)[:300]}", advice=_AGAIN) from None
    return case


def _check(case: Case) -> None:
    if case.format != FORMAT or not (case.token and case.agent and case.namespace):
        raise ValueError("its format, token, agent or namespace is missing")
    arguments = msgspec.json.decode(case.arguments, type=dict[str, Any])
    if not (isinstance(arguments.get("args", []), list) and isinstance(arguments.get("kwargs", {}), dict)):
        raise ValueError("its arguments need a list as `args` and an object as `kwargs`")  # noqa: TRY004
    known = {""}
    for index, each in enumerate(case.calls):
        if each.id.startswith("run::") and not (each.id.startswith(f"run::{case.token}:") and each.id.count(":") > 5):
            raise ValueError(f"call {index} belongs to another run")
        if each.id.startswith("run::") and "#" not in each.id:
            call_parts(each.id)
        if each.parent not in known:
            raise ValueError(f"the step around call {index} is missing")
        if len(each.failure) and not isinstance(cast("object", value_of(each.failure)), dict):
            raise ValueError(f"the failure of call {index} is no object")
        for _, _, value in (operation for change in each.changes for operation in change.operations):
            msgspec.json.decode(value or "null")
        known.add(each.id)
