"""Savers with one deliberate fault or peculiarity each, on SQLite. Files in their folder stand for a server's state."""

import fcntl
import os
import sqlite3
import time

from langgraph.checkpoint.sqlite import SqliteSaver


class OnFolder(SqliteSaver):
    def __init__(self, folder):
        self.folder = folder
        super().__init__(sqlite3.connect(folder / "db", check_same_thread=False, timeout=60))
        self.setup()  # Two savers that switched to WAL at their first call could find the file locked.

    @property
    def is_away(self):
        return (self.folder / "away").exists()


class Buffering(OnFolder):
    """Works in memory, and writes the file when it is closed."""

    def __init__(self, folder):
        super().__init__(folder)
        self.file, self.conn = self.conn, sqlite3.connect(":memory:", check_same_thread=False)
        self.file.backup(self.conn)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.conn.backup(self.file)


class WithoutTaskWrites(OnFolder):
    """Stores only the question of the writes of tasks."""

    def put_writes(self, config, writes, *rest, **more):
        super().put_writes(config, [each for each in writes if each[0] == "__interrupt__"], *rest, **more)


class LosingHistory(OnFolder):
    """Keeps only the newest checkpoints when it is opened."""

    def __init__(self, folder):
        super().__init__(folder)
        with self.cursor() as cursor:
            newest = "SELECT max(checkpoint_id) FROM checkpoints GROUP BY thread_id"
            cursor.execute(f"DELETE FROM checkpoints WHERE checkpoint_id NOT IN ({newest})")  # noqa: S608


class MixingThreads(OnFolder):
    """Cuts thread ids to the length of a UUID."""

    def get_tuple(self, config):
        return super().get_tuple(self._cut(config))

    def put(self, config, *rest):
        return super().put(self._cut(config), *rest)

    def _cut(self, config):
        return {"configurable": {**config["configurable"], "thread_id": config["configurable"]["thread_id"][:36]}}


class HidingErrors(OnFolder):
    """Drops writes while the server is away."""

    def put(self, config, checkpoint, *rest):
        if self.is_away:
            return {"configurable": {**config["configurable"], "checkpoint_id": checkpoint["id"]}}
        return super().put(config, checkpoint, *rest)

    def put_writes(self, *arguments, **more):
        if not self.is_away:
            super().put_writes(*arguments, **more)


class Raising(OnFolder):
    """Correct: raises an error while the server is away."""

    def cursor(self, transaction=True):
        if self.is_away:
            raise ConnectionError("the server is away")
        return super().cursor(transaction)


class FailingOver(OnFolder):
    """Correct: raises one error when a node is away, and then uses another."""

    has_raised = False

    def put(self, *arguments):
        if self.is_away and not self.has_raised:
            self.has_raised = True
            raise ConnectionError("the leader has changed")
        return super().put(*arguments)


class Waiting(OnFolder):
    """Correct: waits while the server is away."""

    def cursor(self, transaction=True):
        while self.is_away:
            time.sleep(0.01)
        return super().cursor(transaction)


class Hanging(OnFolder):
    """Never notices that the server is back."""

    def cursor(self, transaction=True):
        if self.is_away:
            time.sleep(3600)
        return super().cursor(transaction)


class Locking(OnFolder):
    """Correct: a run waits until the other program has stored the last checkpoint of its turn."""

    def __init__(self, folder):
        super().__init__(folder)
        self.run_lock = os.open(folder / "lock", os.O_CREAT | os.O_RDWR)

    def get_tuple(self, config):
        fcntl.flock(self.run_lock, fcntl.LOCK_EX)
        return super().get_tuple(config)

    def put(self, config, checkpoint, *rest):
        stored = super().put(config, checkpoint, *rest)
        if checkpoint["channel_values"].get("entries", [""])[-1].endswith("/reply") and rest[0]["source"] == "loop":
            fcntl.flock(self.run_lock, fcntl.LOCK_UN)
        return stored


class Exclusive(OnFolder):
    """Correct for one process: refuses a second."""

    def __init__(self, folder):
        fcntl.flock(os.open(folder / "lock", os.O_CREAT | os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB)
        super().__init__(folder)


class SlowToRecover(OnFolder):
    """Correct: the first attempt to open it after a fault fails."""

    def __init__(self, folder):
        super().__init__(folder)
        if self.is_away:
            (folder / "away").unlink()
            raise ConnectionError("the server is starting")


class Crashing(OnFolder):
    def put(self, *_):
        os._exit(7)


def lose_data(folder):
    """The start of a server that had its data only in memory."""
    for path in folder.glob("db*"):
        path.unlink()
