"""Lists runs for the API, with a limit on the rows that one page looks at."""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from tallystick_node.core.workflows.records import RunRecord, RunStatus
from tallystick_node.storage.pages import AFTER_ANY_NAME
from tallystick_node.storage.sqlite import MAX_INTEGER, Value
from tallystick_node.storage.state.workflow_rows import WorkflowRows
from tallystick_node.storage.state.workflow_schema import HAS_ENDED

_LISTING_REACHES: Final = (1000, 20_000)
"""How many entries of an index a page of a listing looks at: at first, and if those were too few."""
_WITH_TAG: Final = """SELECT number FROM tags INDEXED BY tags_by_text CROSS JOIN runs USING (namespace, number)
    WHERE namespace = ?1 AND tag = """


class RunFilter(NamedTuple):
    """Selects runs for a listing. Empty fields select all. `agent` is a full name, and replaces `prefix`."""

    namespace: str
    prefix: str = ""
    agent: str = ""
    workflow: str = ""
    statuses: Sequence[int] = ()
    since_unix_ms: int = 0
    until_unix_ms: int = 0
    tags: Sequence[str] = ()


class RunListings(WorkflowRows):
    """The part of `SqlWorkflowTables` that lists runs."""

    def listed(self, wanted: RunFilter, below: int, limit: int) -> tuple[Sequence[RunRecord], int]:
        """Return the newest matching runs below a number, and where to continue, or 0. A page can be short."""
        first, statuses = wanted.agent or wanted.prefix, sorted(set(map(int, wanted.statuses or RunStatus)))
        if not first.startswith(wanted.prefix):
            return [], 0
        end = first + ("\x01" if wanted.agent else AFTER_ANY_NAME)
        values = (wanted.namespace, first, end, wanted.workflow, below or MAX_INTEGER)
        is_own, newest = "agent >= ?2 AND agent < ?3", "number < ?5 ORDER BY number DESC"
        matches = f"{is_own} AND ?4 IN ('', workflow) AND +status IN ({', '.join(map(str, statuses))})"
        period = f"BETWEEN {wanted.since_unix_ms:d} AND {(wanted.until_unix_ms or MAX_INTEGER) - 1:d}"
        if has_period := wanted.since_unix_ms or wanted.until_unix_ms:
            matches += f" AND iif({HAS_ENDED}, ended_unix_ms, created_unix_ms) {period}"
        tags = [f"CAST(x'{tag.encode().hex()}' AS TEXT)" for tag in wanted.tags]
        for tag in tags:
            matches += f" AND EXISTS (SELECT 1 FROM tags AS other WHERE other.number = runs.number AND tag = {tag})"
        by_end = f"SELECT number FROM runs INDEXED BY runs_ended WHERE {HAS_ENDED} AND ended_unix_ms {period}"
        select = "SELECT number FROM runs INDEXED BY {} WHERE namespace = ?1".format
        by_agent, by_status = select("runs_by_agent"), select("runs_by_status")
        if wanted.workflow:
            by_status = f"{select('runs_by_workflow')} AND workflow = ?4"
        ordered = (
            [f"{by_agent} AND agent = ?2"]
            if wanted.agent
            else [f"{by_status} AND status = {each}" for each in statuses]
        )
        for reach in _LISTING_REACHES:
            tag_lowest, tag = self._rarest(tags, values, reach)
            if tag and not tag_lowest:
                scopes, lowest = [_WITH_TAG + tag], 0
            elif first and not self._number(f"{by_agent} AND {is_own} LIMIT 1 OFFSET ?6", *values, reach):
                scopes, lowest = [by_agent], 0  # These agents have so few runs that all of them can be sorted.
            else:
                scanned = scopes = ordered
                if has_period and not wanted.agent and not self._number(f"{by_end} LIMIT 1 OFFSET ?", reach):
                    scanned = [f"{by_status} AND status = {each}" for each in statuses if each < RunStatus.DONE]
                    scopes = [*scanned, f"{by_end} AND namespace = ?1"]  # Few runs ended then, so they can be sorted.
                ends = [self._number(f"{each} AND {newest} LIMIT 1 OFFSET ?6", *values, reach) for each in scanned]
                lowest = max(ends, default=0)
                if tag and tag_lowest < lowest:
                    scopes, lowest = [_WITH_TAG + tag], tag_lowest
            queries = [f"{each} AND {matches} AND number >= ?6 AND {newest} LIMIT ?7" for each in scopes]
            found = [number for query in queries for (number,) in self._sql.rows(query, (*values, lowest, limit + 1))]
            if len(found) > limit or not lowest:
                break
        found.sort(reverse=True)
        return [self._indexed(number) for number in found[:limit]], found[limit - 1] if len(found) > limit else lowest

    def _rarest(self, tags: Sequence[str], values: Sequence[Value], reach: int) -> tuple[int, str]:
        """Return the lowest number that so many entries of any tag reach, or 0 if those are all, and that tag."""
        found: list[tuple[int, str]] = []
        for tag in tags:
            which = f"namespace = ?1 AND tag = {tag} AND number < ?5 ORDER BY number DESC LIMIT 1 OFFSET ?6"
            found.append(
                (self._number(f"SELECT number FROM tags INDEXED BY tags_by_text WHERE {which}", *values, reach), tag)
            )
            if not found[-1][0]:
                break
        return min(found, default=(0, ""))
