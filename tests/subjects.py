"""Runs the tests of some subjects: `make test ONLY=workflows`. Arguments after `--` go to pytest.

Each folder in `unit/`, `simulated/` and `cluster/` names a subject. Its tests are those of `make test-all` whose path
has that word, in the singular or the plural. The frameworks and the folders in `APART` are subjects too.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from tests.integrations.__main__ import NAMES as FRAMEWORKS

TESTS = Path(__file__).resolve().parent
BY_SUBJECT = ("unit", "simulated", "cluster")
SEARCHED = (*BY_SUBJECT, "property")
APART = {"console": ["-n0"], "deploy": [], "http_clients": ["-n2", "--timeout=600"]}
"""Folders that need more programs, and their options for pytest."""


def folder_names():
    return {path.parent.name for top in BY_SUBJECT for path in (TESTS / top).glob("*/test_*.py")}


def files_of(subject):
    word = re.compile(rf"(?<![a-z]){subject.removesuffix('s')}s?(?![a-z])")
    files = (path.relative_to(TESTS) for top in SEARCHED for path in (TESTS / top).rglob("test_*.py"))
    return [f"tests/{path}" for path in files if word.search(str(path))]


def commands(subjects, options):
    """Return the arguments of `python -m` that test these subjects. Raise `SystemExit` if one doesn't exist."""
    folders = folder_names()
    known = sorted({*folders, *APART, *FRAMEWORKS, "integrations"})
    if not subjects or set(subjects) - set(known):
        wrong = " or ".join(repr(each) for each in subjects if each not in known)
        problem = f"There is no subject {wrong}." if wrong else "Name a subject."
        raise SystemExit(f"{problem} These are the subjects: {', '.join(known)}.")
    found = []
    if files := sorted({file for each in subjects if each in folders for file in files_of(each)}):
        found.append(["pytest", *files, *options])
    found += [["pytest", f"tests/{each}", *APART[each], *options] for each in subjects if each in APART]
    if frameworks := [each for each in FRAMEWORKS if each in subjects or "integrations" in subjects]:
        found.append(["tests.integrations", *frameworks, "--versions", "newest", "--", *options])
    return found


def main(arguments):
    split = arguments.index("--") if "--" in arguments else len(arguments)
    planned = commands(arguments[:split], arguments[split + 1 :])
    codes = [subprocess.call([sys.executable, "-m", *each], cwd=TESTS.parent) for each in planned]
    return next((code for code in codes if code), 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
