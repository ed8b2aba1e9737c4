"""Finds the runs that the filters of an address select, and groups failures by their errors."""

from __future__ import annotations

import re
import shlex
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import aclosing
from copy import replace
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from tallystick import Client, Invalid, RunInfo, RunStatus
from tallystick._model.tags import parse_tags
from tallystick.v1 import workflow_pb2
from tallystick_node.console import limits
from tallystick_node.console.formats import parse_age, parse_moment
from tallystick_node.console.rights import narrowed
from tallystick_node.console.workflows import Listing, error_text, info_of, prefix_and_agent, store_of

_WORD: Final = re.compile(
    r"((?:code|status|status_code|error|HTTP)\W{1,3}[45]\d\d\b|^ [45]\d\d\b)|(?:[\w-]|(?<=\d)[.,](?=\d))+", re.I
)
"""Matches the parts of a message. The first group is an HTTP status, which separates different causes."""
_READY: Final = "ready"
STATUSES: Final = (*map(str, RunStatus), "held", _READY)


class Filters(NamedTuple):
    """The filters of `tallystick run list`, as a person has typed them. `group` is a result of `kind_of`."""

    status: str = ""
    since: str = ""
    until: str = ""
    workflow: str = ""
    agent: str = ""
    prefix: str = ""
    error: str = ""
    group: str = ""
    tags: str = ""


class RunSearch:
    """A search that a page repeats. It reads each error only once."""

    def __init__(self, client: Client) -> None:
        self._store = store_of(client)
        self._errors: dict[tuple[int, int], str] = {}

    async def find(self, filters: Filters, patterns: Sequence[str] = ("*",)) -> Listing:
        """Search among the agents that match a pattern of the access rules."""
        for name in filter(None, (filters.agent, f"{filters.prefix}*")):
            patterns = narrowed(patterns, name)
        found, known, self._errors = Listing(), self._errors, {}
        limit = limits.COUNTED_RUNS
        for pattern in patterns:
            await self._add(found, filters, pattern, len(found.runs) + limit, known)
        found.runs.sort(key=lambda run: run.created, reverse=True)
        return Listing(found.runs[:limit], found.has_more or len(found.runs) > limit)

    async def _add(
        self, found: Listing, filters: Filters, pattern: str, limit: int, known: dict[tuple[int, int], str]
    ) -> None:
        status = filters.status or ("failed" if filters.error or filters.group else None)
        statuses = ("queued", "waiting") if status == _READY else status
        period, pages_left = (parse_time(filters.since), parse_time(filters.until)), limits.RUN_PAGES
        async with aclosing(
            self._store.pages(
                *prefix_and_agent(pattern), filters.workflow, statuses, *period, tags=read_tags(filters.tags)
            )
        ) as pages:
            async for page in pages:
                await self._read_errors(page.runs, known)
                for run in page.runs:
                    info = info_of(run, page.now_unix_ms, is_paused=page.is_paused)
                    error = self._errors.get((run.number, run.retries), "")
                    fits = {"held": info.is_held, _READY: 0 < run.ready_unix_ms <= page.now_unix_ms}
                    has_error = filters.error in error and (not filters.group or filters.group == kind_of(error))
                    if fits.get(filters.status, True) and has_error:
                        found.runs.append(replace(info, error=error) if error else info)
                if not (pages_left := pages_left - 1) or len(found.runs) >= limit:
                    found.has_more |= bool(page.next_below)
                    return

    async def _read_errors(self, runs: Iterable[workflow_pb2.RunInfo], known: dict[tuple[int, int], str]) -> None:
        failed = {(run.number, run.retries): run for run in runs if run.status == workflow_pb2.RUN_STATUS_FAILED}
        self._errors.update({key: known[key] for key in failed if key in known})
        async for run in self._store.get_many([(run.agent, run.id) for key, run in failed.items() if key not in known]):
            if run is not None and run.status == workflow_pb2.RUN_STATUS_FAILED:
                self._errors[run.number, run.retries] = error_text(run)


def parse_time(text: str) -> datetime | timedelta | None:
    """Parse an age such as `1h`, or a time in the zone of this machine. Raises `ValueError` for any other text."""
    parsed = parse_moment(text) or parse_age(text)
    if text and parsed is None:
        raise ValueError(f'"{text}" is not a time. Write an age such as 1h30m, or 14:00, or 2026-01-31 14:00.')
    return parsed


def read_tags(text: str) -> dict[str, str]:
    """Parse tags that are separated and quoted as in a shell. Raises `ValueError` for any other text."""
    try:
        return parse_tags(shlex.split(text))
    except Invalid, ValueError:
        raise ValueError('Write each tag once, as in plan=pro customer="Acme Inc".') from None


def tag_text(name: str, value: str) -> str:
    """Return a tag as `read_tags` takes it."""
    return f"{shlex.quote(name)}={shlex.quote(value)}"


def kind_of(error: str) -> str:
    """Return what the errors of a group share: the class, and the first line with `#` for each word with a digit."""
    name, colon, message = error.partition(":")
    message = " " + message.lstrip().partition("\n")[0]
    masked = _WORD.sub(lambda word: word[1] or ("#" if any(map(str.isdigit, word[0])) else word[0]), message)
    return (name + colon + masked)[: limits.LINE_CHARS].strip()


def failure_groups(runs: Iterable[RunInfo]) -> dict[str, list[RunInfo]]:
    """Return the failed runs by the kinds of their errors, the largest group first."""
    groups = defaultdict[str, list[RunInfo]](list)
    for run in runs:
        if run.error:
            groups[kind_of(run.error)].append(run)
    return dict(sorted(groups.items(), key=lambda group: -len(group[1])))
