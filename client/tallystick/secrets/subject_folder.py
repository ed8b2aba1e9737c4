"""Keys of subjects in a folder. A record `kind/name` is the file `kind/<two characters of the name>/name`."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tallystick._os.private_files import make_private_folder, open_private
from tallystick._os.system import sync_file, sync_folder
from tallystick.secrets.limits import SUBJECT_CACHE_S
from tallystick.secrets.subject_keys import Record, SubjectKeys

_RECORD_BYTES: Final = 4096


class FolderKeys(SubjectKeys):
    """A key for each subject, in a folder that only this user may read. Several programs may use it at once.

    The first `seal` creates the folder. Keep it out of the store's folder and its backups: a copy of a key undoes its
    erasure.

    Example:
        client = tallystick.connect("./agents", secrets=[FolderKeys("/srv/subject-keys")])

    Args:
        folder: on a file system with hard links.
        cache_s: longest time until an erasure by another program takes effect in this one.
    """

    def __init__(self, folder: str | Path, *, cache_s: float = SUBJECT_CACHE_S) -> None:
        super().__init__(cache_s)
        self._folder = Path(folder).expanduser().absolute()

    def __repr__(self) -> str:
        return f"FolderKeys({str(self._folder)!r})"

    def _read(self, name: str, timeout_s: float) -> Record | None:  # noqa: ARG002 - the signature of all stores
        with self._failures():
            record = _load(self._path(name))
            if record is None and not (self._folder / "ids").is_dir():
                raise self._unusable("is not a folder with keys of subjects: check the path, and that it is mounted")
            return record

    def _read_for_writing(self, name: str, timeout_s: float) -> Record | None:  # noqa: ARG002
        path = self._path(name)
        with self._failures():
            if (record := _load(path)) is not None:
                # Its creator may not have synced it yet, or was killed before that.
                for folder in path.parents[:3]:
                    sync_folder(folder)
            return record

    def _create(self, name: str, record: Record, timeout_s: float) -> None:  # noqa: ARG002
        path = self._path(name)
        draft = path.with_name(f"{path.name}.{os.urandom(8).hex()}.new")
        with self._failures():
            make_private_folder(path.parent)
            try:
                with open_private(draft, "wb") as file:
                    file.write(json.dumps(record).encode())
                    file.flush()
                    sync_file(file.fileno())
                # Unlike a rename, a link replaces no file. An erasure may have removed the draft.
                with contextlib.suppress(FileExistsError, FileNotFoundError):
                    os.link(draft, path)
            finally:
                draft.unlink(missing_ok=True)
            sync_folder(path.parent)

    def _delete(self, name: str, timeout_s: float) -> None:  # noqa: ARG002
        path = self._path(name)
        with self._failures(), contextlib.suppress(FileNotFoundError):
            # A program that was killed may have left a draft with the same key.
            drafts = [each for each in path.parent.iterdir() if each.name.startswith(f"{path.name}.")]
            for file in (*drafts, path):
                file.unlink(missing_ok=True)
            sync_folder(path.parent)

    def _path(self, name: str) -> Path:
        kind, _, rest = name.partition("/")
        return self._folder / kind / rest[:2] / rest

    @contextlib.contextmanager
    def _failures(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._unusable(f"cannot be used: {error.strerror}") from None


def _load(path: Path) -> Record | None:
    try:
        with path.open("rb") as file:
            record = json.loads(file.read(_RECORD_BYTES))
    except FileNotFoundError:
        return None
    except (ValueError, RecursionError):
        return {}
    return record if isinstance(record, dict) else {}
