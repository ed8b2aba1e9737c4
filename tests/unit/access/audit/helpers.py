"""Audit logs in real folders."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

from tallystick_node.access.audit.files import numbered_files
from tallystick_node.access.audit.log import OK, AuditLog, open_audit
from tallystick_node.access.audit.verify import verify_log
from tallystick_node.access.identity import Identity
from tallystick_node.config.values import NodeConfig
from tests.wait import until_sync

ANN = Identity("ann")


def audit_of(data: Path, node_id="a", **settings) -> AuditLog:
    data.mkdir(exist_ok=True)
    audit = open_audit(NodeConfig(node_id, data, (), audit=True, **settings))
    assert audit is not None
    return audit


@contextlib.contextmanager
def running(data: Path, node_id="a", **settings):
    audit = audit_of(data, node_id, **settings)
    audit.start()
    try:
        yield audit
    finally:
        audit.close()
        until_sync(lambda: not audit._thread.is_alive())


def record(audit: AuditLog, *names: object) -> None:
    for name in names:
        audit.record(ANN, "10.0.0.7", "Append", "crm", (str(name),), OK, 0.0011, 812)


def run(data: Path, *names: object, **settings) -> None:
    """Start a log, record a call for each name, and stop it."""
    with running(data, **settings) as audit:
        record(audit, *names)


def paths(folder: Path) -> list[Path]:
    return list(numbered_files(folder).values())


def lines(*folders: Path) -> list[dict]:
    files = sorted((path for folder in folders for path in paths(folder)), key=lambda path: path.name)
    return [json.loads(line) for path in files for line in path.read_bytes().split(b"\n")[:-1]]


def names(*folders: Path) -> list[str]:
    return [name for line in lines(*folders) for name in line.get("names", ())]


def kinds(*folders: Path, heads=(), first_file=1) -> list[str]:
    return [problem.kind for problem in verify_log(folders, heads, first_file).problems]


def logged(caplog, event: str) -> list:
    return [each for each in caplog.records if getattr(each, "event", "") == event]
