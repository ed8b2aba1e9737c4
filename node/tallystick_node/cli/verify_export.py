"""`tallystick verify export`: verifies exports and archives without a node.

- Each file is checked separately. Then each one, except the oldest of its log, must continue another file of its agent,
  with the same hash and state. Files may overlap, and be given in any order.
- Files of one log that have different hashes at a seq are of different histories. That is no damage, since an agent can
  be deleted and created again, but it is reported.
- Payloads are checked by their ids: an id is the hash of the manifest, which contains the hash of each chunk.
- Each problem is printed, and the exit code is 5.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from io import BufferedReader, TextIOWrapper
from pathlib import Path
from typing import Final, NamedTuple, TextIO

import click
from msgspec import Struct

from tallystick._common.printable import one_line
from tallystick.errors import Corrupt, TallystickError
from tallystick.history.export_format import LINE_BYTES, ExportedBase, ExportedCheckpoint, ExportEnd
from tallystick.history.export_reader import ExportReader
from tallystick_node.cli import signing_keys
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.key_options import FileKeys, is_encrypted_file, key_options
from tallystick_node.cli.output import pluralize, write_json
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.json_values import JsonValue, digest_json, json_size, load_json
from tallystick_node.core.operations import apply_operation
from tallystick_node.core.payloads import CHUNK_ENTRY_BYTES, chunks_of, payload_id
from tallystick_node.encoding.mutations import decode_mutation
from tallystick_node.services.retention.archive.encrypted import ENCRYPTED_SUFFIX
from tallystick_node.services.retention.archive.payload_files import manifest_name
from tallystick_node.storage.encryption.encrypted_file import EncryptedFileDamagedError
from tallystick_node.storage.encryption.master_keys import MasterKey


def check_payloads(archive: Path, namespace: str, ids: Iterable[bytes], keys: FileKeys) -> None:
    """Check that an archive contains these payloads completely.

    Raises:
        Corrupt: one is missing or incomplete; the message names it.
    """
    for each in ids:
        manifest = archive / manifest_name(namespace, each)
        # Leaders with and without a key may each have written a copy.
        is_encrypted = Path(f"{manifest}{ENCRYPTED_SUFFIX}").exists() and (keys.masters or not manifest.exists())
        try:
            _check(manifest, each, keys if is_encrypted else None)
        except (OSError, EncryptedFileDamagedError) as error:
            raise Corrupt(f"the payload {each.hex()} cannot be read: {error}") from error


def _check(manifest: Path, named: bytes, keys: FileKeys | None) -> None:
    suffix = "" if keys is None else ENCRYPTED_SUFFIX
    listed = _content(Path(f"{manifest}{suffix}"), keys)
    if len(listed) % CHUNK_ENTRY_BYTES or payload_id(listed) != named:
        raise Corrupt(f"{manifest} does not belong to that payload")
    parts = (_content(file, keys) for file in sorted(manifest.parent.glob(f"{manifest.stem}.{'[0-9]' * 5}{suffix}")))
    rest = b""
    for chunk in chunks_of(listed):
        while len(rest) < chunk.size_bytes and (more := next(parts, b"")):
            rest += more
        content, rest = rest[: chunk.size_bytes], rest[chunk.size_bytes :]
        if hashlib.sha256(content).digest() != chunk.hash:
            raise Corrupt(f"the payload {named.hex()} is incomplete")
    if rest or next(parts, b""):
        raise Corrupt(f"the payload {named.hex()} has extra bytes")


def _content(path: Path, keys: FileKeys | None) -> bytes:
    with path.open("rb") as file:
        return (file if keys is None else keys.decrypt(file, path)).read()


_FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)
_FOLDER: Final = click.Path(exists=True, file_okay=False, path_type=Path)
_GZIP: Final = b"\x1f\x8b"


class _FileBoundary(NamedTuple):
    """Position in a log at which a file starts, with the hash and the state there."""

    seq: int
    hash: bytes
    state_digest: bytes


class _Log(Struct, frozen=True):
    """The log that a file contains."""

    namespace: str
    agent: str
    branch: str

    @property
    def of_agent(self) -> tuple[str, str]:
        """Namespace and agent. A branch may continue a file of another branch."""
        return self.namespace, self.agent


class _Read(Struct):
    """Result of reading a file. `hashes` has those at its start and end, and where another file starts or ends."""

    file: Path
    log: _Log
    begins: _FileBoundary
    end: ExportEnd
    states: int
    signer: bytes | None
    payloads: frozenset[bytes]
    hashes: dict[int, bytes]


class _Histories:
    """Finds files of one log that belong to different histories.

    Attributes:
        first: the first two such files, and their log.
    """

    def __init__(self) -> None:
        self._seen: defaultdict[_Log, dict[int, tuple[bytes, Path]]] = defaultdict(dict)
        self.first: tuple[Path, Path, _Log] | None = None

    def add(self, read: _Read) -> Path | None:
        """Add a file, and return an earlier one of another history, or None."""
        seen = self._seen[read.log]
        known = [(hash_, *seen.setdefault(seq, (hash_, read.file))) for seq, hash_ in read.hashes.items()]
        other = next((file for hash_, known_hash, file in known if hash_ != known_hash), None)
        if other is not None and self.first is None:
            self.first = (other, read.file, read.log)
        return other


@click.command("export")
@click.argument("files", type=_FILE, nargs=-1, required=True, metavar="FILE...")
@click.option(
    "--payloads", "archive", type=_FOLDER, help="Folder of the archive, to check the payloads that the files refer to."
)
@click.option("--public-key", type=_FILE, help="PEM file of the public key that must have signed each file.")
@click.option("--json", "as_json", is_flag=True, help="JSON output, for programs; JSON Lines for several files.")
@key_options
def verify_export(
    files: tuple[Path, ...], archive: Path | None, public_key: Path | None, masters: list[MasterKey], *, as_json: bool
) -> None:
    """Verify exports and archives, without a node.

    FILEs come from `tallystick agent export` or from retention archives. Checks the hash chain, the states at
    checkpoints and the signature; with several files also that they continue each other without gaps, and whether they
    are of one history. Encrypted files need a key.
    """
    keys = FileKeys(masters)
    trusted = signing_keys.load_public(public_key) if public_key is not None else None
    bounds: defaultdict[tuple[str, str], set[int]] = defaultdict(set)
    for file in files:
        with _reading(file, keys) as reader:
            ends = reader.head.get("head_seq")
            bounds[_log(reader).of_agent] |= {reader.base_seq, ends if isinstance(ends, int) else 0}
    come_by: defaultdict[tuple[str, str], set[_FileBoundary]] = defaultdict(set)
    histories, found = _Histories(), []
    for file in files:
        with _reading(file, keys) as reader:
            of_agent = _log(reader).of_agent
            read = _read(file, reader, bounds[of_agent], come_by[of_agent])
            if archive is not None:
                check_payloads(archive, read.log.namespace, sorted(read.payloads), keys)
        if trusted is not None and read.signer != trusted:
            bears = "not signed" if read.signer is None else f"signed by {signing_keys.fingerprint(read.signer)}"
            raise CliError(f"{file}: {bears}, not signed with the given key", ExitCode.CORRUPT)
        _report(read, histories.add(read), is_trusted=trusted is not None, as_json=as_json, is_alone=len(files) == 1)
        found.append(read)
    for read in found:
        _check_link(read, found, come_by[read.log.of_agent])
    if len(files) > 1 and not as_json:
        click.echo(one_line(f"{len(files)} files: {_describe_links(len(come_by), histories)}"))


def _describe_links(agents: int, histories: _Histories) -> str:
    if histories.first is not None:
        one, other, log = histories.first
        return (
            f"{one} and {other} are of different histories of agent {log.agent}: it was deleted and created again "
            "between them, or one of them is false. Each history is without gaps"
        )
    return "they continue each other without gaps" if agents == 1 else f"of {agents} agents, each without gaps"


@contextmanager
def _reading(file: Path, keys: FileKeys) -> Iterator[ExportReader]:
    """Open a file for reading. Errors within the block are reported as damage of the file."""
    try:
        with _opened(file, keys) as stream, TextIOWrapper(stream, json.detect_encoding(stream.peek(4))) as text:
            yield ExportReader(_lines(text))
    except EncryptedFileDamagedError as error:
        raise CliError(str(error), ExitCode.CORRUPT) from error
    except UnicodeError as error:
        raise _bad(file, "it is neither UTF-8 nor UTF-16 text") from error
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise _bad(file, f"it cannot be unpacked: {error}") from error
    except Corrupt as error:  # replaces advice that is meant for a node's disk
        raise _bad(file, error.message) from error


def _lines(text: TextIO) -> Iterator[bytes]:
    """Yield the lines as they were written, if an editor changed their encoding or ends, or added empty ones."""
    while line := text.readline(LINE_BYTES + 1):
        if not line.isspace():
            yield line.removesuffix("\n").encode() + b"\n"


@contextmanager
def _opened(file: Path, keys: FileKeys) -> Iterator[gzip.GzipFile | BufferedReader]:
    with file.open("rb") as stored:
        stream = keys.decrypt(stored, file) if is_encrypted_file(file) else stored
        yield gzip.GzipFile(fileobj=stream) if stream.peek(len(_GZIP)).startswith(_GZIP) else stream


def _bad(file: Path, why: str) -> CliError:
    advice = "The file is damaged or not an export: export the log again."
    return CliError(f"{file}: {why}", ExitCode.CORRUPT, advice)


def _log(reader: ExportReader) -> _Log:
    return _Log(*(str(reader.head.get(name)) for name in ("namespace", "agent", "branch")))


def _read(file: Path, reader: ExportReader, wanted: set[int], come_by: set[_FileBoundary]) -> _Read:
    """Apply the mutations of a file, and compare the state at each checkpoint.

    Args:
        wanted: seqs at which the hash and the state are added to `come_by`.
    """
    hashes = {reader.base_seq: reader.base_hash} if reader.base_seq else {}
    document = EditableState.empty()
    payloads: set[bytes] = set()
    state_digest = digest_json(document.root)
    compared = 0
    for record in reader:
        if isinstance(record, ExportedBase):
            document, state_digest = _document(record), hashlib.sha256(record.state).digest()
        elif isinstance(record, ExportedCheckpoint):
            if digest_json(document.root) != record.state_digest:
                raise Corrupt(f"wrong state at the checkpoint {record.name!r}, seq {record.seq}")
            compared += 1
        else:
            payloads.update(_apply(document, record.seq, record.raw))
            if record.seq in wanted:
                come_by.add(_FileBoundary(record.seq, record.hash, digest_json(document.root)))
                hashes[record.seq] = record.hash
    if reader.end is None:
        raise Corrupt("the file is incomplete")
    begins = _FileBoundary(reader.base_seq, reader.base_hash, state_digest)
    signer = signing_keys.signer(reader.end)
    return _Read(file, _log(reader), begins, reader.end, compared, signer, frozenset(payloads), hashes)


def _document(base: ExportedBase) -> EditableState:
    try:
        root: JsonValue = load_json(base.state)
    except TallystickError as error:
        raise Corrupt("its initial state is not JSON") from error
    return EditableState(root, json_size(root))


def _apply(document: EditableState, seq: int, raw: bytes) -> Iterable[bytes]:
    """Apply a mutation, and return the payloads that it refers to."""
    try:
        mutation = decode_mutation(raw)
        for operation in mutation.operations:
            apply_operation(document, operation)
    except TallystickError as error:
        raise Corrupt(f"the mutation at seq {seq} cannot be applied to the state before it") from error
    document.commit()
    return mutation.payloads


def _check_link(read: _Read, found: Sequence[_Read], come_by: set[_FileBoundary]) -> None:
    begins = read.begins
    if begins.seq == 0 or begins in come_by:
        return
    if begins.seq == min(other.begins.seq for other in found if other.log == read.log):
        return  # no earlier file was given
    if any((seam.seq, seam.hash) == (begins.seq, begins.hash) for seam in come_by):
        raise _bad(read.file, f"its initial state after seq {begins.seq} differs from the state in the file before it")
    raise CliError(
        f"{read.file}: it starts after seq {begins.seq}, and none of these files contains that mutation",
        ExitCode.CORRUPT,
        "A file between them is missing, or it belongs to another history.",
    )


def _report(read: _Read, other: Path | None, *, is_trusted: bool, as_json: bool, is_alone: bool) -> None:
    end, signer = read.end, read.signer
    if as_json:
        record = {
            "agent": read.log.agent,
            "namespace": read.log.namespace,
            "branch": read.log.branch,
            "after_seq": read.begins.seq,
            "mutations": end.mutations,
            "checkpoints": end.checkpoints,
            "states_checked": read.states,
            "payloads": len(read.payloads),
            "hash": end.hash.hex(),
            "signed_by": None if signer is None else signing_keys.fingerprint(signer),
            "signer_trusted": is_trusted,
            "contradicts": None if other is None else str(other),
        }
        write_json(record if is_alone else {"file": str(read.file), **record}, indent=is_alone)
        return
    signed = "not signed" if signer is None else f"signed by {signing_keys.fingerprint(signer)}"
    if signer is not None and not is_trusted:
        signed += " (unknown signer: give --public-key to check it)"
    after = f" after {read.begins.seq}" if read.begins.seq else ""
    has = f"{pluralize(end.mutations, 'mutation')}{after}, {pluralize(read.states, 'checkpoint')}"
    click.echo(one_line(f"{read.file}: valid; {has}, {signed}"))
