"""Each warning of the client has a stable code."""

import logging
import re
from pathlib import Path
from unittest.mock import Mock

import pytest

import tallystick
from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode, warn
from tallystick.runs.notes import DIVERGED, Notes

CLIENT = Path(tallystick.__file__).parent


@pytest.mark.parametrize(("text", "args"), [("100% of it", ()), ("%d%% of %s", (100, "it"))])
def test_a_record_has_the_code_in_its_text_and_as_an_attribute(caplog, text, args):
    warn(logging.getLogger("tallystick.test"), text, *args, code=WarningCode.NO_WORKER)
    (record,) = caplog.records
    assert (record.getMessage(), record.code, record.pathname) == ("100% of it [NO_WORKER]", "NO_WORKER", __file__)


def test_a_run_stores_the_code_under_the_key_that_earlier_releases_used():
    notes = Notes("run", Mock())
    notes.warn("new", code=WarningCode.CALL_ORDER)
    notes.add(DIVERGED, digest_of("old"), {"new": "", "warning": "old"})
    notes.warn("old", code=WarningCode.CALL_ORDER)
    stored = {each.key: each.value["warning"] for each in notes.of_kind(DIVERGED)}
    assert stored == {digest_of("new"): "new [CALL_ORDER]", digest_of("old"): "old"}


def test_every_warning_has_a_code_and_every_code_is_used():
    sources = {path.relative_to(CLIENT).as_posix(): path.read_text(encoding="utf-8") for path in CLIENT.rglob("*.py")}
    assert {name for name, text in sources.items() if ".warning(" in text} == {"_warnings.py", "_common/long_lived.py"}
    used = {name for text in sources.values() for name in re.findall(r"WarningCode\.(\w+)", text)}
    assert used == {code.name for code in WarningCode}
