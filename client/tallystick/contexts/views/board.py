"""A board of tasks. Fields of tasks are merged; exclusive claims of tasks are granted by a majority.

- Each field is a key of its own, `<task>/<field>`, so concurrent writes to different fields are all kept. Of concurrent
  writes to the same field, one wins, as in a map.
- A task exists as long as it has a field. Removing a task removes the fields that this replica knows; a field that is
  set concurrently brings the task back, with only that field. `Context.overlaps` reports that.
- Editing works offline, claiming does not: see `claims.py`.
"""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterable, Iterator, Mapping, ValuesView
from functools import partial
from typing import Final, cast

from tallystick._connection.undecided_advice import if_undecided
from tallystick.contexts.views.claims import Claim, Claims, check_task
from tallystick.contexts.views.edit_record import RECORD, changing, was_read
from tallystick.contexts.views.kinds import ADDED, REMOVED, Kind, board_tasks, task_of
from tallystick.contexts.views.read_only import read_only
from tallystick.contexts.views.root import MapRoot, ReplicaAccess, View, leave_mark, read_items
from tallystick.contexts.views.values import Value, ValueLike, check_key, child, normalise, read_value
from tallystick.workflows.claim_table import ClaimInfo

OPEN: Final = "open"
"""Status of a task that was added without one."""


class BoardView(View[MapRoot], Mapping[str, dict[str, Value]]):
    """A root as a task board: a mapping from tasks to their fields.

    The fields that you read can't be changed in place. Call `set` instead.

    Example:
        board = context.board("tasks")
        board.add("t1", title="Write the tests")
        async with await board.claim("t1", ttl_s=60) as claim:
            work(token=claim.epoch)
            board.set("t1", status="done")
            await claim.finish()

    Raises:
        Invalid: `INVALID_NAME`: not a task name; `INVALID_VALUE`, `TOO_DEEP` or `TOO_LARGE`: a value that can't be
            stored; `TYPE_CLASH`: the root has another kind.
    """

    kind = Kind.BOARD

    def __init__(self, held: ReplicaAccess, name: str, claims_of: Callable[[str], Claims]) -> None:
        super().__init__(held, name)
        self._make_claims = claims_of
        self._claims: Claims | None = None

    def __getitem__(self, task: str) -> dict[str, Value]:
        fields = self._fields(task)
        if not fields:
            raise KeyError(task)
        for field in fields:
            was_read(self._name, None, f"{task}/{field}")
        return read_only(fields)

    def __contains__(self, task: object) -> bool:
        return isinstance(task, str) and bool(self._keys(task))

    def __iter__(self) -> Iterator[str]:
        return iter(self._tasks())

    def items(self) -> ItemsView[str, dict[str, Value]]:
        """Return the tasks with their fields, as they are now."""
        return self.tasks().items()

    def values(self) -> ValuesView[dict[str, Value]]:
        """Return the fields of all tasks, as they are now."""
        return self.tasks().values()

    def __len__(self) -> int:
        return self._count(task_of)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name!r}, {self.tasks()!r:.200})"

    def tasks(self, *, status: str | None = None) -> dict[str, dict[str, Value]]:
        """Return all tasks with their fields, sorted by name; only those with this status, if given."""
        tasks = was_read(self._name, self._tasks()).items()
        return {task: read_only(each) for task, each in tasks if status in (None, each.get("status"))}

    def add(self, task: str, **fields: ValueLike) -> None:
        """Add a task with these fields, in one edit. Its status is `open` unless given.

        If the task exists already, this sets that status too, and keeps its other fields. So check `task in board`
        first if several agents may add one task. A finished claim outlasts `remove`, so give a recurring task a new
        name each time, or call `reopen`.
        """
        self.set(task, **{"status": OPEN, **fields})

    def set(self, task: str, **fields: ValueLike) -> None:
        """Set these fields of a task, in one edit. Other fields stay, and a task that doesn't exist is created."""
        task = check_task(task, self._path)
        path = child(self._path, task)
        plain = {
            check_key(f"{task}/{field}", path): normalise(value, child(path, field)) for field, value in fields.items()
        }
        if not plain:
            return
        if plain.get(f"{task}/status") == OPEN and (record := RECORD.get()):
            record.opened[self._name].add(task)
        self._replacing(plain)
        is_bare = "status" not in fields and not self._keys(task)
        with self._edit(sets=plain) as root:
            if is_bare:
                self._mark(ADDED, task)
            for key, value in plain.items():
                root[key] = value

    def remove(self, task: str, *fields: str) -> None:
        """Remove a task, or only these fields of it, in one edit. Does nothing if they don't exist."""
        known = self._keys(task)
        keys = [key for key in known if not fields or key.partition("/")[2] in fields]
        if not keys:
            return
        self._replacing(keys)
        with self._edit() as root:
            for key in keys:
                del root[key]
            if keys == known:
                self._mark(REMOVED, task)

    async def claim(self, task: str, *, ttl_s: float = 30.0, timeout_s: float | None = None) -> Claim:
        """Claim a task exclusively for `ttl_s` seconds, by a majority. The task need not be on the board.

        Inside a step, a later attempt at the same call takes the claim back at once. `Agent.claim` holds a task
        for a whole run.

        Raises:
            Conflict: `TASK_CLAIMED`: another client has claimed or finished it. The metadata has its `actor`, its
                `epoch`, and the end of the claim by its clock (`until_unix_ms`); others can claim the task 5
                seconds later.
            Unavailable: no majority answers; nothing is claimed.
            Undecided: the task may be claimed. Claim it again through this board, or let the claim expire.
        """
        return await self._open_claims().claim_or_release(check_task(task, self._path), ttl_s, timeout_s)

    async def release(self, task: str, epoch: int, *, timeout_s: float | None = None) -> bool:
        """End a claim of any client, for example of a program that died. Return False if it had ended already.

        Args:
            epoch: of the claim, from `claims` or from the metadata of the `Conflict`; a later claim stays.

        Raises:
            Unavailable: no majority answers.
            Undecided: the claim may have been ended.
        """
        with if_undecided("Repeat the call as it is. It returns False if the first call has ended the claim."):
            return await self._open_claims().remove(check_task(task, self._path), timeout_s, epoch=epoch)

    async def reopen(self, task: str, *, idempotency_key: str | None = None, timeout_s: float | None = None) -> bool:
        """Let a finished task be claimed again. Return False if it was not finished. Its fields stay.

        Args:
            idempotency_key: if this board has seen the key, the call changes nothing and returns True, also if the task
                was finished again in between. Use a key for one task only.

        Raises:
            Unavailable: no majority answers.
            Undecided: the task may have been reopened: repeat the call with `metadata["idempotency_key"]`.
        """
        return await self._open_claims().remove(
            check_task(task, self._path), timeout_s, epoch=None, key=idempotency_key
        )

    async def claims(self, *, timeout_s: float | None = None) -> dict[str, ClaimInfo]:
        """Return the latest claim of each task, as known to a majority.

        Expired claims are included, but not those that have ended with their runs.

        Raises:
            Unavailable: no majority answers.
        """
        return await self._open_claims().all(timeout_s)

    def _open_claims(self) -> Claims:
        if self._claims is None:
            self._claims = self._make_claims(self._name)
        return self._claims

    def _replacing(self, keys: Iterable[str]) -> None:
        for key in keys if RECORD.get() else ():
            changing(self._name, key, partial(self._field, *key.split("/", 1)))

    def _field(self, task: str, field: str) -> Value:
        return self._fields(task).get(field)

    def _mark(self, what: str, task: str) -> None:
        """Record what this edit means for the whole task, so that the nodes can find overlaps."""
        leave_mark(self._doc, f"{what}/{self._name}/{task}")

    def _tasks(self) -> dict[str, dict[str, Value]]:
        return cast("dict[str, dict[str, Value]]", board_tasks(read_items(self._root())))

    def _keys(self, task: str) -> list[str]:
        return self._keys_from(f"{task}/")

    def _fields(self, task: str) -> dict[str, Value]:
        root = self._root()
        return {key.partition("/")[2]: read_value(root[key]) for key in self._keys(task)}
