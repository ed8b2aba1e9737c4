"""OpenTelemetry's variables for the exporter are honoured or refused."""

import pytest
from opentelemetry import trace

from tallystick_node.host import span_export


@pytest.fixture
def exporters(monkeypatch):
    """The options of the exporters that are made, without setting the provider of this process."""
    made, real = [], span_export.OTLPSpanExporter
    monkeypatch.setattr(trace, "set_tracer_provider", lambda provider: provider.shutdown())
    monkeypatch.setattr(span_export, "OTLPSpanExporter", lambda url, timeout: made.append(timeout) or real(url))
    return made


@pytest.mark.parametrize(
    ("variables", "timeouts"),
    [
        ({}, [3.0]),
        ({"OTEL_TRACES_EXPORTER": "none"}, []),
        ({"OTEL_EXPORTER_OTLP_TIMEOUT": "20"}, [None]),
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc", "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": "http/protobuf"}, [3.0]),
    ],
)
def test_what_can_be_done_is_honoured(monkeypatch, exporters, variables, timeouts):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    span_export.start_export({})
    assert exporters == timeouts


@pytest.mark.parametrize(
    ("name", "value"), [("OTEL_TRACES_EXPORTER", "zipkin"), ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")]
)
def test_the_rest_is_refused(monkeypatch, exporters, name, value):
    monkeypatch.setenv(name, value)
    with pytest.raises(ValueError, match=name):
        span_export.start_export({})
    assert exporters == []
