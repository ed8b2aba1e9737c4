"""Results of migrations, of one state or many."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

FAILURES: Final = 1000
"""Maximum number of failures in a report; further ones are only counted."""


@dataclass(frozen=True, slots=True)
class MigrationResult:
    """The result of migrating one log.

    Attributes:
        from_version: version of the state before; 0: written without a schema.
        to_version: version of the state now.
        before_seq, seq: end of the log before and after.
    """

    from_version: int
    to_version: int
    before_seq: int
    seq: int

    @property
    def is_appended(self) -> bool:
        """Whether a mutation was appended. Otherwise the state already had the version, or a newer one."""
        return self.seq != self.before_seq


Brought = MigrationResult
"""The same as `MigrationResult`."""


@dataclass(frozen=True, slots=True)
class MigrationFailure:
    """A log whose state was not migrated, with the refusal or the exception of an upcaster."""

    agent: str
    branch: str
    error: Exception


@dataclass(frozen=True, slots=True)
class MigrationReport:
    """The result of a migration, or its progress. Each branch of an agent counts as one log.

    Attributes:
        migrated: logs that were migrated in this run.
        skipped: logs that had the version, or a newer one.
        failed: logs that were not migrated; `failures` has the errors of the first 1,000.
        log: the last processed log, as `agent` or `agent@branch`; "" in the final report.
    """

    migrated: int
    skipped: int
    failed: int
    failures: tuple[MigrationFailure, ...]
    log: str = ""

    @property
    def is_complete(self) -> bool:
        """Whether no log failed."""
        return not self.failed


type OnProgress = Callable[[MigrationReport], object]
