"""Setup for all tests. Each module of `tests/plugins/` adds one behaviour to pytest."""

from __future__ import annotations

import os
import signal
import sys

from hypothesis import HealthCheck, settings

pytest_plugins = [
    "tests.plugins.collection",
    "tests.plugins.kinds",
    "tests.plugins.encrypted_databases",
    "tests.plugins.run_warnings",
    "tests.plugins.slow_tests",
    "tests.plugins.transports",
]

# Tests start hundreds of programs, and compiling takes half of each start. Many containers turn the cache off.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# A shell starts background jobs with SIGINT ignored. Programs would inherit that, and tests send them Ctrl-C.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# How long an example takes depends on the machine's load, so it must not fail a test. Hypothesis does the same in CI.
settings.register_profile("untimed", settings.default, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")
