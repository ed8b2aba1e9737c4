"""Some versions of websockets log a failed handshake with its error, which quotes the header at fault."""

from websockets.exceptions import InvalidHeaderFormat

from tallystick_node.runtime.yjs_and_metrics_port import _wire_log


def test_a_failed_handshake_is_logged_without_its_headers(caplog):
    error = InvalidHeaderFormat("Sec-WebSocket-Protocol", "expected comma", "yjs bearer.secret", 4)
    _wire_log().error("opening handshake failed", exc_info=error)
    assert "InvalidHeaderFormat" in caplog.text
    assert "secret" not in caplog.text
