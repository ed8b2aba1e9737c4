"""Converts the client's values of contexts to JSON records, with the field names of the protocol."""

from __future__ import annotations

import orjson

from tallystick import ContextInfo
from tallystick._model.json import clock, to_time
from tallystick._model.json_records import Record, fields
from tallystick.contexts import (
    BlameLine,
    ClaimInfo,
    Compaction,
    ContextMeasure,
    Cursor,
    Edit,
    Overlap,
    Present,
    Verified,
    Version,
)


def info(info: ContextInfo) -> Record:
    """Convert a context."""
    schema = orjson.loads(info.schema_json) if info.schema_json else None
    return {**fields(info, name="context", schema_json=None), "schema": schema}


def measure(measure: ContextMeasure) -> Record:
    """Convert a context with its sizes on a node."""
    known = None if measure.cursor is None else cursor(measure.cursor)
    return {**info(measure.info), **fields(measure, info=None), "cursor": known}


def cursor(cursor: Cursor) -> Record:
    """Convert a cursor, as `Cursor.to_json` does."""
    fields: Record = orjson.loads(cursor.to_json())
    return fields


def edit(edit: Edit) -> Record:
    """Convert an edit."""
    return {**fields(edit, merged_unix_ms=None), "merged": clock(edit.merged)}


def blame_line(line: BlameLine) -> Record:
    """Convert a line of blame."""
    return {"path": line.path, "value": line.value, "edit": edit(line.edit)}


def overlap(overlap: Overlap) -> Record:
    """Convert a pair of concurrent edits."""
    return {**fields(overlap), "first": edit(overlap.first), "second": edit(overlap.second)}


def version(version: Version) -> Record:
    """Convert a named version."""
    return {
        "version": version.name,
        "actor": version.actor,
        "agent": version.agent,
        "checkpoint": version.checkpoint,
        "time": clock(version.time),
        "size_bytes": version.size_bytes,
        "epoch": version.cursor.epoch,
        "revision": str(version.revision),
    }


def claim(claim: ClaimInfo) -> Record:
    """Convert the claim of a task."""
    return {
        "task": claim.task,
        "actor": claim.actor,
        "epoch": claim.epoch,
        "finished": claim.is_finished,
        "until": None if claim.is_finished else clock(to_time(claim.until_unix_ms)),
    }


def verified(verified: Verified) -> Record:
    """Convert a comparison of the voters' documents."""
    return {
        "equal": verified.equal,
        "nodes": [{**fields(node), "error": node.error or None} for node in verified.nodes],
        "different": [{"namespace": namespace, "context": name} for namespace, name in verified.different],
    }


def compaction(compaction: Compaction) -> Record:
    """Convert the result of a compaction."""
    return {**info(compaction.info), **fields(compaction, info=None)}


def present(present: Present) -> Record:
    """Convert the presence data of a client."""
    return {"writer": present.writer, "actor": present.actor, "state": present.state}
