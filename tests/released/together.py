"""Runs several checks in one process, so that the frameworks are imported only once.

    PYTHON together.py "CHECK WORD..." "CHECK WORD..."
"""

import runpy
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent


def fails(check: str) -> bool:
    script, *words = check.split()
    sys.argv = [str(HERE / script), *words]
    sys.path.insert(0, str((HERE / script).parent))
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
    except SystemExit as end:
        return bool(end.code)
    return False


if __name__ == "__main__":
    sys.exit(max([fails(check) for check in sys.argv[1:]]))
