"""Regenerates what is generated: the code made from proto/, the blocking client, and reference pages of the docs.

`python scripts/generate.py` writes; `--check` writes nothing, names what is stale and exits 1 if anything is.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CLIENT = ROOT / "client"
PROTO = ROOT / "proto"
INTERNAL = ("log", "peer", "worker")
_INTERNAL_MODULE = re.compile(rf"tallystick\.(?:{'|'.join(INTERNAL)})\.v1(?= import |\.\w+_pb2)")


def generate_proto(out: Path) -> None:
    """Writes the modules of every .proto file below `out`, laid out as below client/."""
    protos = sorted(str(path) for path in PROTO.rglob("*.proto"))
    command = [sys.executable, "-m", "grpc_tools.protoc", f"-I{PROTO}"]
    command += [f"--{kind}_out={out}" for kind in ("python", "grpc_python", "mypy", "mypy_grpc")]
    plugins = Path(sys.executable).parent  # protoc looks its plugins up on PATH; ours stand beside this Python
    command += [f"--plugin={name}={plugins / name}" for name in ("protoc-gen-mypy", "protoc-gen-mypy_grpc")]
    subprocess.run([*command, *protos], check=True, stderr=subprocess.DEVNULL)
    (out / "tallystick" / "v1" / "__init__.py").write_text("")
    # protoc names a module after its .proto file, but those that only nodes use belong into one private package.
    generated = out / "tallystick" / "_generated"
    generated.mkdir(exist_ok=True)
    for name in INTERNAL:
        for file in (out / "tallystick" / name / "v1").iterdir():
            (generated / file.name).write_text(_INTERNAL_MODULE.sub("tallystick._generated", file.read_text()))
        shutil.rmtree(out / "tallystick" / name)


def generate_sync(out: Path) -> None:
    """Writes the blocking client and the blocking cluster, derived from the signatures of the asyncio ones."""
    scripts = dict.fromkeys(("sync.py", "_generated/twins.py", "_generated/context_twins.py"), "generate_sync")
    for name, script in {**scripts, "testing/sync_cluster.py": "generate_sync_cluster"}.items():
        command = [sys.executable, "-m", f"scripts.{script}", name]
        text = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
        target = out / "tallystick" / name
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(text)


def generate_docs(*, check: bool) -> int:
    """Writes the reference pages made from code, or compares them; the exit code.

    In a process of its own: the pages are read out of the modules that have just been generated.
    """
    command = [sys.executable, "-m", "scripts.generate_docs", *(["--check"] if check else [])]
    return subprocess.run(command, cwd=ROOT, check=False).returncode


def main() -> int:
    """Generates in place, or compares with what is committed."""
    check = "--check" in sys.argv[1:]
    if not check:
        generate_proto(CLIENT)
        generate_sync(CLIENT)
        return generate_docs(check=False)
    with tempfile.TemporaryDirectory() as folder:
        fresh = Path(folder)
        generate_proto(fresh)
        generate_sync(fresh)
        stale = [
            path.relative_to(fresh)
            for path in sorted(fresh.rglob("*.py*"))
            if not (CLIENT / path.relative_to(fresh)).exists()
            or (CLIENT / path.relative_to(fresh)).read_bytes() != path.read_bytes()
        ]
    for path in stale:
        print(f"stale: client/{path} (run `make proto`)", file=sys.stderr)
    return generate_docs(check=True) or (1 if stale else 0)


if __name__ == "__main__":
    sys.exit(main())
