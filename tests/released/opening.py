"""The command line of a release's `opens`. Each part of the data has a folder, and the functions `write` and `use`."""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import tarfile
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from checking import Findings, Release, stores_closed, timed

import tallystick
from make_data import _nobody


async def write(data: Path, folder: Path, parts: Mapping[str, Any]) -> None:
    for name, part in parts.items():
        (folder / name).mkdir(parents=True)
        await part.write(folder / name)
    await stores_closed(folder)
    with tarfile.open(data, "w:gz", compresslevel=9) as tar:
        for name in parts:
            tar.add(folder / name, name, filter=lambda info: None if info.name.endswith("node.log") else _nobody(info))


async def use(data: Path, folder: Path, parts: Mapping[str, Any], found: Findings) -> None:
    with tarfile.open(data) as tar:
        tar.extractall(folder)
    for name, part in parts.items():
        async with timed(found, name):
            await part.use(folder / name, found)
    async with timed(found, "closing the stores"):
        await stores_closed(folder)


def as_lines(value: Any, depth: int = 2) -> str:
    """Return JSON with one line for each entry of the outer levels, so that the file stays small and can be searched."""
    if not (depth and isinstance(value, dict)):
        return json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    return "{\n" + ",\n".join(f"{json.dumps(key)}: {as_lines(each, depth - 1)}" for key, each in value.items()) + "\n}"


def main(release: Release, parts: Mapping[str, Any], description: str) -> int:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--keep", action="store_true")
    parser.add_argument("--record", action="store_true")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(parts):
        parser.error(f"there is no part {', '.join(sorted(unknown))}")
    print(f"tallystick {tallystick.__version__} opens the data of {release.version}", flush=True)
    data, expected = release.folder / "data.tar.gz", release.folder / "expected.json"
    folder = Path(tempfile.mkdtemp(prefix="opens-"))
    try:
        if arguments.record:  # Write the data, and then what the release sees in it.
            release.may_record(data, expected)
            found = Findings(None)
            asyncio.run(write(data, folder / "made", parts))
            asyncio.run(use(data, folder, parts, found))
            if found.count:
                data.unlink()
                raise SystemExit("The release does not pass this check itself, so nothing is recorded.")
            expected.write_text(as_lines(found.seen) + "\n")
        else:
            found = Findings(json.loads(expected.read_text()))
            asyncio.run(use(data, folder, {name: parts[name] for name in arguments.parts or parts}, found))
    finally:
        if arguments.keep:
            print(f"kept: {folder}")
        else:
            shutil.rmtree(folder, ignore_errors=True)
    print(f"{found.count} differences")
    return 1 if found.count else 0
