"""Runs the tests of each framework in an environment of its own: `make test-integrations`.

Each folder here has the tests of one integration, and a `versions.toml`:

    extra = "mcp"                           # of pyproject.toml
    contract = "test_server.py"             # the file that `--contract` runs with the oldest versions
    typed = ["client/tallystick/integrations/mcp"]    # checked by mypy with the newest versions
    tests = ["trio"]                        # further packages that the tests need
    newest_tests = ["numpy"]                # those that are left out with the oldest versions
    [oldest]                                # the oldest versions that the extra allows
    mcp = "2.0.0"
    [newest]                                # the newest that were tested
    mcp = "2.4.1"

Environments are kept in `build/integrations/`. Arguments after `--` go to pytest.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import threading
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
NAMES = sorted(path.parent.name for path in HERE.glob("*/versions.toml"))
LONGEST = "langgraph"
RELEASED_UNTIL = (ROOT / ".ci" / "released-until").read_text().strip()
"""Later releases of the frameworks' own dependencies are not installed either. Move it with the newest versions."""
AT_ONCE = 3
TOOLS = ("pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist", "psutil", "hypothesis")
TYPING = ("mypy", "grpc-stubs", "types-protobuf")
MYPY_CACHE = ROOT / "build" / "integrations" / "mypy-cache"
"""The environments have most modules in common, and mypy compares their contents, so they take turns with one cache."""
MYPY_LOCK = threading.Lock()


def settings(name):
    return tomllib.loads((HERE / name / "versions.toml").read_text())


def install(name, versions, *, name_suffix="", more=()):
    """Creates or updates an environment, and returns its Python. `versions` is oldest, newest or today.

    With a suffix, it is an environment of its own, which may have more packages.
    """
    wanted = settings(name)
    folder = ROOT / "build" / "integrations" / f"{name}-{versions}{name_suffix}"
    python = folder / "bin" / "python"
    uv = [sys.executable, "-m", "uv", "--quiet"]
    if not python.exists():
        subprocess.run([*uv, "venv", "--python", sys.executable, folder], check=True)
    dev = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["dev"]
    tools = [each for each in dev if each.replace(">", "=").split("=")[0] in (*TOOLS, *TYPING)]
    if versions == "today":
        packages = ["--upgrade", *wanted["newest"]]
    else:
        packages = [f"{package}=={version}" for package, version in wanted[versions].items()]
        packages += ["--exclude-newer", RELEASED_UNTIL]
    if versions != "oldest":
        packages += [
            each.partition("==")[0] if versions == "today" else each for each in wanted.get("newest_tests", ())
        ]
    project = ["-e", f"{ROOT}[{wanted['extra']}]"]
    command = [*uv, "pip", "install", "--python", python, *project, *packages, *tools, *wanted.get("tests", ()), *more]
    subprocess.run(command, check=True)
    return python


def passes(name, versions, pytest_arguments, *, types, only_contract):
    """Installs and tests one environment, and prints its output at the end, since others run meanwhile."""
    try:
        python = install(name, versions)
    except subprocess.CalledProcessError:
        return False
    cache = python.parent.parent / "cache"
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
    options = {"cwd": ROOT, "env": environment, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    is_contract = only_contract and versions == "oldest"
    tests = HERE / name / settings(name)["contract"] if is_contract else HERE / name
    workers = "-n2" if name == LONGEST and not is_contract else "-n0"
    pytest = ["pytest", workers, "-o", f"cache_dir={cache}/pytest", tests, *pytest_arguments]
    done = [subprocess.run([python, "-m", *pytest], check=False, **options)]
    if types and versions != "oldest":
        mypy = ["mypy", "--config-file", HERE / "mypy.ini", "--cache-dir", MYPY_CACHE, *settings(name)["typed"]]
        with MYPY_LOCK:
            done.append(subprocess.run([python, "-m", *mypy], check=False, **options))
    print(f"== {name}, {versions} versions\n" + "".join(each.stdout for each in done), end="", flush=True)
    return all(each.returncode == 0 for each in done)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.integrations", description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"only these: {', '.join(NAMES)}")
    parser.add_argument(
        "--versions",
        choices=("both", "oldest", "newest", "today"),
        default="both",
        help="today: the newest that can be installed now",
    )
    parser.add_argument("--install", action="store_true", help="only install, and print the path of each Python")
    parser.add_argument("--contract", action="store_true", help="run only one file with the oldest versions")
    parser.add_argument("--no-types", action="store_true", help="without mypy")
    split = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
    arguments = parser.parse_args(sys.argv[1:split])
    if unknown := set(arguments.names) - set(NAMES):
        parser.error(f"no such integration: {', '.join(sorted(unknown))}")
    runs = [(name, each) for name in arguments.names or NAMES for each in _versions(arguments.versions)]
    if arguments.install:
        for run in runs:
            print(install(*run))
        return 0
    runs.sort(key=lambda run: run[0] != LONGEST)
    options = {"types": not arguments.no_types, "only_contract": arguments.contract}
    with ThreadPoolExecutor(AT_ONCE) as pool:
        results = list(pool.map(lambda run: passes(*run, sys.argv[split + 1 :], **options), runs))
    failed = [run for run, has_passed in zip(runs, results, strict=True) if not has_passed]
    for name, versions in failed:
        print(f"FAILED {name}, {versions} versions")
    print(f"environments: {len(runs) - len(failed)} passed, {len(failed)} failed")
    return 1 if failed else 0


def _versions(choice):
    return ("oldest", "newest") if choice == "both" else (choice,)


if __name__ == "__main__":
    sys.exit(main())
