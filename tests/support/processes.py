"""Watches processes that are not children of the test."""

from __future__ import annotations

import psutil


def has_ended(process: psutil.Process) -> bool:
    """Whether the process has exited, even if its parent has not collected it or another process has its id."""
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
