"""Python loads this file into every process that has its folder on `PYTHONPATH`. A signal begins and ends a count.

At the end, the process writes its counts to `$COUNTS_FOLDER/PID.json`. At the beginning, it writes an empty object.
"""

import json
import os
import signal
import sqlite3
import sys
from collections import Counter, defaultdict
from pathlib import Path

calls, others = defaultdict(int), defaultdict(int)  # The methods of a `Counter` would be counted as calls.
monitoring = sys.monitoring
TOOL = monitoring.PROFILER_ID


def count_call(code, _offset):
    calls[code] += 1


def toggle(_number, _frame):
    begins = not monitoring.get_events(TOOL)
    monitoring.set_events(TOOL, 0)
    named = Counter()
    for code, count in list(calls.items()):
        if code.co_filename != __file__:
            named[f"{code.co_filename}:{code.co_qualname}"] += count
    path = Path(os.environ["COUNTS_FOLDER"], f"{os.getpid()}.new")
    path.write_text(json.dumps({} if begins else {"calls": named, "others": others}))
    calls.clear()
    others.clear()
    path.replace(path.with_suffix(".json"))
    if begins:
        monitoring.set_events(TOOL, monitoring.events.PY_START)


def counted(sync):
    def count_sync(fd):
        others["sync"] += 1
        return sync(fd)

    return count_sync


def count_statement(text):
    # The text has the values in it, so only the first words tell statements apart.
    others[f"SQL {' '.join(text.split()[:6])[:60]}"] += 1


def connect(*arguments, plain=sqlite3.connect, **options):
    connection = plain(*arguments, **options)
    connection.set_trace_callback(count_statement)
    return connection


monitoring.use_tool_id(TOOL, "counts")
monitoring.register_callback(TOOL, monitoring.events.PY_START, count_call)
signal.signal(signal.SIGUSR2, toggle)
os.fsync, os.fdatasync, sqlite3.connect = counted(os.fsync), counted(os.fdatasync), connect
