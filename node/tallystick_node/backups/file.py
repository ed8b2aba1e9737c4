"""The backup file: a tar archive that `tar` and `sha256sum -c` can read too.

    backup.json    format, cluster id, node, revision, time, version, members, origins
    contexts.db    the documents as an SQLite database; missing if the node had none
    state.db       everything else
    SHA256SUMS     checksums of the other files; comes last, so a truncated backup lacks it

Format 1 is plain. In format 2, of an encrypted node, SQLCipher has encrypted both databases, so they can be extracted
and verified without a plain copy. `backup.json` has their wrapped data key. Before `SHA256SUMS` comes `SHA256SUMS.enc`,
an encrypted file with the checksums so far. The former can be checked without the key, the latter not written without.

Files are written and read in parts, so memory use does not depend on their size. An archive with other names, or with
anything but regular files, is refused.
"""

from __future__ import annotations

import hashlib
import io
import json
import tarfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import IO, Final

from tallystick._common.private_files import open_private
from tallystick_node.backups.limits import BACKUP_PART_BYTES
from tallystick_node.storage.encryption.data_keys import DataKey, WrappedKey
from tallystick_node.storage.encryption.encrypted_file import EncryptedFileDamagedError, decrypt, encrypt
from tallystick_node.storage.errors import BackupDamagedError, UnknownFormatError

FORMAT: Final = 1
ENCRYPTED_FORMAT: Final = 2

INFO_NAME: Final = "backup.json"
DOCUMENTS_NAME: Final = "contexts.db"
STATE_NAME: Final = "state.db"
SUMS_NAME: Final = "SHA256SUMS"
ENCRYPTED_SUMS_NAME: Final = "SHA256SUMS.enc"

_MAX_INFO_BYTES: Final = 1024 * 1024
_NAMES: Final = (INFO_NAME, DOCUMENTS_NAME, STATE_NAME, ENCRYPTED_SUMS_NAME, SUMS_NAME)


@dataclass(frozen=True, slots=True)
class BackupInfo:
    """Description of a backup.

    Attributes:
        cluster_id, node_id: cluster and node that created it.
        group, position: revision up to which it is complete.
        time_unix_ms: time when it was started, by that node's clock.
        version: version of Tallystick that created it.
        members: node ids of the cluster at that time.
        data_key: of the databases; None if they are plain.
        origin: differs between clusters that were formed under the same id. It is empty in backups of 0.4.0 and older.
        documents_origin: changes when the node's documents are lost or replaced by an old copy. It is empty in a backup
            without documents, and in those of 0.4.0 and older.
    """

    cluster_id: str
    node_id: str
    group: int
    position: int
    time_unix_ms: int
    version: str
    members: tuple[str, ...]
    data_key: WrappedKey | None = field(default=None, repr=False)
    origin: str = ""
    documents_origin: str = ""

    def supersedes(self, other: BackupInfo) -> bool:
        """Return whether this backup continues the history of the other one, so that it can take its place."""
        is_same_history = (self.cluster_id, self.group) == (other.cluster_id, other.group)
        has_state = is_same_history and other.origin in {"", self.origin} and self.position >= other.position
        return has_state and self._has_documents_of(other)

    def _has_documents_of(self, other: BackupInfo) -> bool:
        """The revision doesn't count edits. A node gets lost documents back from the other members, if it has any."""
        if other.documents_origin in {"", self.documents_origin}:
            return True
        had_no_other_copy = self.node_id == other.node_id and 1 in {len(self.members), len(other.members)}
        return bool(self.documents_origin) and not had_no_other_copy


def write_backup(info: BackupInfo, files: Mapping[str, Path], data_key: DataKey | None = None) -> Iterator[bytes]:
    """Yield the bytes of a backup file in non-empty parts of at most `BACKUP_PART_BYTES`.

    Args:
        files: paths for `DOCUMENTS_NAME` and `STATE_NAME`. The files must not change meanwhile.
        data_key: the key that the files have; None if they are plain. That of `info` is ignored.
    """
    mtime_s = info.time_unix_ms // 1000
    about = _encode_info(info, data_key)
    sums = {INFO_NAME: hashlib.sha256(about).hexdigest()}
    yield _header(INFO_NAME, len(about), mtime_s) + _pad_to_block(about)
    for name, path in files.items():
        size_bytes, total = path.stat().st_size, hashlib.sha256()
        yield _header(name, size_bytes, mtime_s)
        with path.open("rb") as file:
            for part in _parts(file, size_bytes):
                total.update(part)
                yield part
        if size_bytes % tarfile.BLOCKSIZE:
            yield bytes(-size_bytes % tarfile.BLOCKSIZE)
        sums[name] = total.hexdigest()
    if data_key is not None:
        encrypted = encrypt(_checksum_lines(sums), data_key)
        sums[ENCRYPTED_SUMS_NAME] = hashlib.sha256(encrypted).hexdigest()
        yield _header(ENCRYPTED_SUMS_NAME, len(encrypted), mtime_s) + _pad_to_block(encrypted)
    listed = _checksum_lines(sums)
    yield _header(SUMS_NAME, len(listed), mtime_s) + _pad_to_block(listed) + bytes(2 * tarfile.BLOCKSIZE)


def read_info(path: Path, first_part: bytes | None = None) -> BackupInfo:
    """Return the description of a backup. The rest of the file is not checked.

    Args:
        first_part: read this start of a backup instead of the file.

    Raises:
        BackupDamagedError: it is not a backup.
        UnknownFormatError: a newer version wrote it.
    """
    with _convert_to_damage(path):
        for name, file in _members(path, first_part):
            if name != INFO_NAME:
                break
            return _decode_info(path, file.read(_MAX_INFO_BYTES))
    raise BackupDamagedError(path, f"it does not begin with {INFO_NAME}")


def unpack(path: Path, folder: Path | None, data_key: DataKey | None = None) -> BackupInfo:
    """Extract the databases of a backup as they are, and verify the checksums.

    Args:
        folder: None extracts nothing.
        data_key: of an encrypted backup. With it, a change is noticed even if the plain checksums were adapted.

    Raises:
        BackupDamagedError: it is not a backup, or it is truncated or changed. Extracted files are not removed.
        UnknownFormatError: a newer version wrote it.
        OSError: the disk is full.
    """
    info: BackupInfo | None = None
    found: dict[str, str] = {}
    listed = encrypted = b""
    with _convert_to_damage(path):
        for name, file in _members(path):
            if name in found or (name != INFO_NAME and info is None):
                raise BackupDamagedError(path, f"{name} is at the wrong place")
            if name == INFO_NAME:
                data = file.read(_MAX_INFO_BYTES)
                info, found[name] = _decode_info(path, data), hashlib.sha256(data).hexdigest()
            elif name == SUMS_NAME:
                listed = file.read(_MAX_INFO_BYTES)
                break
            elif name == ENCRYPTED_SUMS_NAME:
                encrypted = file.read(_MAX_INFO_BYTES)
                found[name] = hashlib.sha256(encrypted).hexdigest()
            else:
                found[name] = _copy(file, None if folder is None else folder / name)
    if not listed:
        raise BackupDamagedError(path, "its end is missing")
    if info is None or STATE_NAME not in found:
        raise BackupDamagedError(path, f"{STATE_NAME} is missing")
    if listed != _checksum_lines(found):
        raise BackupDamagedError(path, "its files do not match the checksums in it")
    if data_key is not None:
        _check_encrypted_sums(path, encrypted, found, data_key)
    return info


def _checksum_lines(sums: Mapping[str, str]) -> bytes:
    return "".join(f"{digest}  {name}\n" for name, digest in sums.items()).encode()


def _check_encrypted_sums(path: Path, encrypted: bytes, found: Mapping[str, str], data_key: DataKey) -> None:
    try:
        listed = decrypt(io.BytesIO(encrypted), lambda _: data_key, ENCRYPTED_SUMS_NAME).read()
    except EncryptedFileDamagedError as error:
        raise BackupDamagedError(path, str(error)) from error
    if listed != _checksum_lines({name: digest for name, digest in found.items() if name != ENCRYPTED_SUMS_NAME}):
        raise BackupDamagedError(path, "its files were changed after the node had sent them")


def _members(path: Path, content: bytes | None = None) -> Iterator[tuple[str, IO[bytes]]]:
    """Yield the files in the archive, in order. It may be compressed with gzip, bzip2 or xz."""
    with tarfile.open(path, "r|*", None if content is None else io.BytesIO(content)) as archive:
        for member in archive:
            file = archive.extractfile(member) if member.isreg() and member.name in _NAMES else None
            if file is None:
                raise BackupDamagedError(path, f"it contains the unexpected file {member.name!r}")
            yield member.name, file


@contextmanager
def _convert_to_damage(path: Path) -> Iterator[None]:
    try:
        yield
    except (tarfile.TarError, EOFError) as error:
        raise BackupDamagedError(path, str(error) or "it ends too early") from error


def _copy(file: IO[bytes], target: Path | None) -> str:
    """Extract a file if it has a target, and return its checksum."""
    total = hashlib.sha256()
    with nullcontext() if target is None else open_private(target, "wb") as out:
        while part := file.read(BACKUP_PART_BYTES):
            total.update(part)
            if out is not None:
                out.write(part)
    return total.hexdigest()


def _encode_info(info: BackupInfo, data_key: DataKey | None) -> bytes:
    about = {"format": FORMAT, **asdict(replace(info, data_key=None))}
    del about["data_key"]
    if data_key is not None:
        about |= {"format": ENCRYPTED_FORMAT, "data_key": data_key.stored.to_json()}
    return json.dumps(about, indent=2).encode() + b"\n"


def _decode_info(path: Path, data: bytes) -> BackupInfo:
    try:
        found: object = json.loads(data)
    except ValueError as error:
        raise BackupDamagedError(path, f"{INFO_NAME} is not JSON") from error
    if not isinstance(found, dict) or not isinstance(found.get("format"), int):
        raise BackupDamagedError(path, f"{INFO_NAME} has no format")
    if found["format"] not in {FORMAT, ENCRYPTED_FORMAT}:
        raise UnknownFormatError(f"{path} has format {found['format']}, but this version reads only 1 and 2")
    try:
        return BackupInfo(
            cluster_id=str(found["cluster_id"]),
            node_id=str(found["node_id"]),
            group=int(found["group"]),
            position=int(found["position"]),
            time_unix_ms=int(found["time_unix_ms"]),
            version=str(found["version"]),
            members=tuple(map(str, found["members"])),
            data_key=WrappedKey.from_json(found["data_key"]) if found["format"] == ENCRYPTED_FORMAT else None,
            origin=str(found.get("origin", "")),
            documents_origin=str(found.get("documents_origin", "")),
        )
    except (KeyError, TypeError, ValueError) as error:
        raise BackupDamagedError(path, f"{INFO_NAME} has no {error}") from error


def _header(name: str, size_bytes: int, mtime_s: int) -> bytes:
    member = tarfile.TarInfo(name)
    member.size, member.mtime, member.mode = size_bytes, mtime_s, 0o600
    return member.tobuf(tarfile.PAX_FORMAT)


def _pad_to_block(data: bytes) -> bytes:
    return data + bytes(-len(data) % tarfile.BLOCKSIZE)


def _parts(file: IO[bytes], size_bytes: int) -> Iterator[bytes]:
    left = size_bytes
    while left:
        part = file.read(min(BACKUP_PART_BYTES, left))
        if not part:
            raise OSError(f"{file.name} ends {left} bytes too early")
        left -= len(part)
        yield part
