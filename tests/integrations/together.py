"""Runs the tests that mix frameworks, in an environment that has all adapters: `make test-adapters-together`.

The environment of a single framework skips them. Arguments go to pytest.
"""

import re
import subprocess
import sys

from tests.integrations.__main__ import HERE, ROOT, install, settings

OTHERS = ("openai_agents", "pydantic_ai")
MIXES_FRAMEWORKS = re.compile(r'importorskip.*"(pydantic_ai|agents)"|\bUncountedCalls\b')


def main():
    more = [f"{package}=={version}" for name in OTHERS for package, version in settings(name)["newest"].items()]
    python = install("langgraph", "newest", name_suffix="-together", more=more)
    files = sorted(each for each in HERE.glob("*/test_*.py") if MIXES_FRAMEWORKS.search(each.read_text()))
    return subprocess.run([python, "-m", "pytest", "-n2", *files, *sys.argv[1:]], cwd=ROOT, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
