"""The sign of life keeps nodes of two machines from using one folder."""

from __future__ import annotations

import threading
import time
from pathlib import Path

import pytest

from tallystick.errors import Reason, Unavailable
from tallystick_node.folder import sign_of_life
from tallystick_node.folder.sign_of_life import SignOfLife
from tallystick_node.host.system import boot_id


@pytest.fixture(autouse=True)
def _short_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sign_of_life, "SILENT_S", 0.5)


def test_a_folder_in_use_on_another_machine_is_refused(tmp_path: Path) -> None:
    running, ended = SignOfLife(tmp_path, "mac"), threading.Event()
    running.claim()

    def renew() -> None:
        while not ended.wait(0.05):
            running.renew()

    thread = threading.Thread(target=renew)
    thread.start()
    try:
        with pytest.raises(Unavailable, match="in use on another machine") as caught:
            SignOfLife(tmp_path, "container").claim()
    finally:
        ended.set()
        thread.join()
    assert caught.value.reason is Reason.NODE_NOT_STARTED
    assert running.is_own


def test_the_folder_of_a_silent_machine_is_taken_over(tmp_path: Path) -> None:
    asleep = SignOfLife(tmp_path, "mac")
    asleep.claim()
    began_s = time.monotonic()
    awake = SignOfLife(tmp_path, "container")
    awake.claim()
    assert time.monotonic() - began_s >= 0.5
    assert awake.renew()
    assert not asleep.renew()
    assert awake.is_own


def test_a_killed_node_of_this_machine_is_not_waited_for(tmp_path: Path) -> None:
    SignOfLife(tmp_path).claim()
    began_s = time.monotonic()
    SignOfLife(tmp_path).claim()
    assert time.monotonic() - began_s < 0.5


def test_the_boot_id_stays(tmp_path: Path) -> None:
    assert boot_id() == boot_id()
    assert len(boot_id()) > 30
    sign = SignOfLife(tmp_path)
    sign.claim()
    sign.remove()
    sign.remove()
    assert not sign.is_own
