"""Sends the OpenTelemetry spans of a node or a worker to a collector. It needs the extra `otel`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

_EXPORT_S: Final = 3.0
"""Time for sending a batch of spans. It is short, since a stopping process waits for the last batches."""


def start_export(names: Mapping[str, str], url: str | None = None) -> TracerProvider:
    """Set the tracer provider of this process. Without a `url`, OpenTelemetry's variables name the collector."""
    resource = Resource.create(names).merge(OTELResourceDetector().detect())  # the operator's variables come first
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(url, timeout=_EXPORT_S)))
    trace.set_tracer_provider(provider)
    return provider
