"""Errors give the advice that fits their situation, and none if the message says it all."""

from __future__ import annotations

import errno
import pickle
import sys
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

import tallystick
from tallystick import Invalid, Reason, Refused, StaleOwner, Unavailable
from tallystick._common.extras import install_advice
from tallystick._connection.endpoint import Endpoint, parse_address
from tallystick._connection.folder import files
from tallystick._connection.retry import failure_of
from tallystick.errors import REASONS, error_for, sent_metadata
from tallystick_node.cli.errors import NOBODY, failure_for


def failed(code: grpc.StatusCode, endpoint: str) -> tallystick.TallystickError:
    rpc = grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), "text", None)
    return failure_of(rpc, writes=False, endpoint=endpoint).error


@pytest.mark.parametrize("advice", ["Do this.", "", None])
def test_the_advice_of_the_raising_place_reaches_a_client_and_a_traceback(advice: str | None) -> None:
    raised = Unavailable("behind", reason=Reason.BEHIND, metadata={"seq": "1"}, advice=advice)
    expected = REASONS[Reason.BEHIND].advice if advice is None else advice
    received = error_for(raised.reason, raised.message, sent_metadata(raised))
    for error in (raised, received, pickle.loads(pickle.dumps(raised))):  # noqa: S301
        assert (error.advice, error.metadata) == (expected, {"seq": "1"})
        assert getattr(error, "__notes__", []) == ([expected] if expected else [])


def test_no_advice_only_refers_to_the_message() -> None:
    assert [
        reason for reason, rule in REASONS.items() if "the message" in rule.advice or "metadata" in rule.advice
    ] == []
    assert Invalid("limit must be above 0").advice == ""


def test_a_write_without_the_lease_is_told_to_pause_and_a_former_holder_to_stop() -> None:
    assert "pause" in StaleOwner("held", metadata={"asked": "0", "holder": "run"}).advice
    assert "Stop writing" in StaleOwner("held", metadata={"asked": "1", "holder": "run"}).advice
    assert "claim" in StaleOwner("claimed", metadata={"task": "t"}).advice


def test_a_token_that_a_node_does_not_know_needs_no_upgrade() -> None:
    assert "Check the token" in error_for("BEHIND", "unknown token", {"why": "unknown"}).advice


def test_a_file_in_use_needs_no_writer_id() -> None:
    assert "file of its own" in error_for("WRITER_IN_USE", "the outbox is open in another process").advice


def test_a_folder_gets_no_advice_for_clusters() -> None:
    assert "End all programs" in failure_for(failed(grpc.StatusCode.UNIMPLEMENTED, "/store")).advice
    assert "--timeout" in failure_for(failed(grpc.StatusCode.DEADLINE_EXCEEDED, "/store")).advice
    assert failure_for(failed(grpc.StatusCode.DEADLINE_EXCEEDED, "host:1")).advice == NOBODY


def test_a_read_only_store_is_to_be_copied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / files.DATA_NAME / "journal").mkdir(parents=True)

    def refuse(*_arguments: object, **_options: object) -> None:  # permissions do not bind root
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(Path, "touch", refuse)
    with pytest.raises(Invalid, match="writable copy") as refused, tallystick.sync.connect(tmp_path) as client:
        client.status()
    assert refused.value.advice == ""


def test_a_host_with_the_name_of_a_folder_gets_a_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    endpoint = Endpoint(parse_address("agents"), None)
    assert failure_for(endpoint.unreachable()).advice == NOBODY
    (tmp_path / "agents").mkdir()
    assert "./agents" in failure_for(endpoint.unreachable()).advice


def test_an_extra_can_be_installed_without_a_clone() -> None:
    assert install_advice("vault").startswith("run `pip install 'hvac>=")


def test_the_blocking_client_refuses_greenlets_in_place_of_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched={"threading"}.__contains__))
    with pytest.raises(Refused, match="gevent"):
        tallystick.sync.connect("127.0.0.1:1")
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched={"socket"}.__contains__))
    tallystick.sync.connect("127.0.0.1:1").close()
