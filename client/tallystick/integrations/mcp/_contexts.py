"""Tools for shared contexts."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from typing import TYPE_CHECKING, Final, Literal, Self

from pydantic import Field, model_validator

from tallystick._model.binary import from_stored, to_stored
from tallystick._model.cursor import Cursor
from tallystick._model.json import JSON
from tallystick.errors import Invalid, Reason, Unavailable, Undecided
from tallystick.integrations.mcp._pages import list_page, part_at, value_page
from tallystick.integrations.mcp._reads import Listing
from tallystick.integrations.mcp._tool import (
    Arguments,
    Number,
    Offset,
    Pointer,
    Record,
    Service,
    Tool,
    ToolError,
    Value,
)

if TYPE_CHECKING:
    from tallystick.contexts.context import Context

CURSORS: Final = 100
"""Contexts whose last edit is remembered."""

_UNDECIDED: Final = (
    "The edits may have been stored, all or none. Once the nodes answer again, call read_context, and repeat the edits "
    "only if they are missing."
)


async def list_contexts(service: Service, given: Listing) -> Record:
    """List the shared contexts by name: documents that several agents and people edit at once."""
    records: AsyncGenerator[Record] = (
        {"context": info.name, "creator": info.actor}
        async for info in service.client.contexts(prefix=given.prefix)
        if info.name > given.after
    )
    return await list_page("contexts", records, given.limit, service.chars, lambda last: {"after": last["context"]})


class OfContext(Arguments):
    context: str = Field(description="Name of the context.")


class ReadContext(OfContext):
    path: Pointer = ""
    offset: Offset = 0


async def read_context(service: Service, given: ReadContext) -> Record:
    """Read a shared context, or a part of it. Its keys are its roots: maps, lists, texts, counters and others.

    A large value comes in pages. Members in `omitted` were too large: read them by path.
    """
    after = await _last_edit(service, given.context)
    content = await service.client.stored_context(given.context).to_json(after=after)
    return value_page(to_stored(part_at(content, given.path)), given.offset, service.chars)


async def _last_edit(service: Service, name: str) -> Cursor | None:
    """Return the cursor of this server's last edit, unless the context was compacted or replaced since."""
    cursor = service.cursors.get(name)
    if cursor is None:
        return None
    info = await service.client.describe_context(name)
    return cursor if (info.guid, info.epoch) == (cursor.guid, cursor.epoch) else None


_NEEDS: Final[Mapping[str, tuple[str, ...]]] = {
    "map_set": ("key", "value"),
    "map_delete": ("key",),
    "list_append": ("value",),
    "list_insert": ("index", "value"),
    "list_delete": ("index",),
    "text_append": ("value",),
    "text_replace": ("old", "value"),
    "counter_add": ("value",),
    "set_add": ("value",),
    "set_remove": ("value",),
    "register_set": ("value",),
    "board_set": ("key", "value"),
    "board_remove": ("key",),
}


class Edit(Arguments):
    op: Literal[
        "map_set", "map_delete", "list_append", "list_insert", "list_delete", "text_append", "text_replace",
        "counter_add", "set_add", "set_remove", "register_set", "board_set", "board_remove",
    ] = Field(description="Begins with the kind of the root. A root keeps the kind of its first edit.")  # fmt: skip
    root: str = Field(description="Name of the root: a key of the context.")
    key: str | None = Field(default=None, description="The key of a map, or the task of a board.")
    index: Number | None = Field(default=None, description="For list_insert and list_delete.")
    old: str | None = Field(
        default=None, description="For text_replace: the text to replace, which must occur exactly once."
    )
    value: Value = Field(
        default=None, description="The value, item, text or number; for board_set, an object of fields."
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        given = {name for name in ("key", "index", "old", "value") if getattr(self, name) is not None}
        needed = set(_NEEDS[self.op])
        if not given <= needed <= given | (self.model_fields_set & {"value"}):  # the value may be null
            raise ValueError(f"{self.op} takes root, {' and '.join(_NEEDS[self.op])}")
        if self.op == "board_set" and not isinstance(self.value, dict):
            raise ValueError("the value of board_set is an object of fields")
        return self


class EditContext(OfContext):
    edits: list[Edit] = Field(min_length=1, max_length=1000)
    create: bool = Field(default=False, description="Create the context if it does not exist.")
    cause: str = Field(default="", description="The reason, recorded with the edit.")


async def edit_context(service: Service, given: EditContext) -> Record:
    """Edit a shared context: the edits are applied in order, all or none, and merge with concurrent edits of others."""
    name = given.context
    if given.create:
        await _create(service, name)
    async with service.client.context(name, create=False, after=await _last_edit(service, name)) as context:
        with context.transaction(given.cause):
            for edit in given.edits:
                _apply(context, edit)
        try:
            cursor = await context.flush()
        except Unavailable as error:  # a node may have the edits, and pass them on later
            raise ToolError(Undecided(f"no majority has confirmed the edits of {name!r}"), _UNDECIDED) from error
    service.cursors.pop(name, None)
    if cursor is not None:
        service.cursors[name] = cursor
    if len(service.cursors) > CURSORS:
        del service.cursors[next(iter(service.cursors))]
    return {"edited": name}


async def _create(service: Service, name: str) -> None:
    try:
        await service.client.create_context(name, exist_ok=True)
    except Undecided as error:
        raise ToolError(error, "The context may have been created, but was not edited. Repeat the call.") from error


def _apply(context: Context, edit: Edit) -> None:
    root, key, value = edit.root, edit.key or "", from_stored(edit.value)
    match edit.op:
        case "map_set":
            context.map(root)[key] = value
        case "map_delete":
            context.map(root).pop(key, None)
        case "list_append":
            context.list(root).append(value)
        case "list_insert" | "list_delete":
            _edit_list(context, edit, value)
        case "text_append":
            context.text(root).append(value)
        case "text_replace":
            _replace_text(context, root, edit.old or "", value)
        case "counter_add":
            context.counter(root).add(value)
        case "set_add":
            context.set(root).add(value)
        case "set_remove":
            context.set(root).discard(value)
        case "register_set":
            context.register(root).set(value)
        case "board_set":
            _set_task(context, root, key, value)
        case "board_remove":
            context.board(root).remove(key)


def _edit_list(context: Context, edit: Edit, value: JSON) -> None:
    items, index, inserts = context.list(edit.root), edit.index or 0, edit.op == "list_insert"
    if index >= len(items) + inserts:
        raise Invalid(
            f"the list {edit.root!r} has {len(items)} items, so no index {index}", reason=Reason.INVALID_VALUE
        )
    if inserts:
        items.insert(index, value)
    else:
        del items[index]


def _replace_text(context: Context, root: str, old: str, new: str) -> None:
    text = context.text(root)
    content = str(text)
    start = content.find(old)
    if start < 0 or start != content.rfind(old):
        problem = "does not contain `old`" if start < 0 else "contains `old` more than once: give more of it"
        raise Invalid(f"the text {root!r} {problem}", reason=Reason.INVALID_VALUE)
    text.replace(start, start + len(old), new)


def _set_task(context: Context, root: str, task: str, fields: Record) -> None:
    if taken := {"self", "task"} & fields.keys():  # names of the parameters of `BoardView.set`
        raise Invalid(f"a field cannot have the name {min(taken)!r}", reason=Reason.INVALID_VALUE)
    board = context.board(root)
    (board.set if task in board else board.add)(task, **fields)


TOOLS: Final = (
    Tool(list_contexts),
    Tool(read_context),
    Tool(edit_context, writes=True, destroys=True, is_idempotent=False),
)
