"""Sends the OpenTelemetry spans of a node or a worker to a collector. It needs the extra `otel`."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Final

from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

_EXPORT_S: Final = 3.0
"""The default time for sending a batch of spans. It is short, since a stopping process waits for the last batches."""


def start_export(names: Mapping[str, str], url: str | None = None) -> TracerProvider:
    """Set the tracer provider of this process. Without a `url`, OpenTelemetry's variables name the collector.

    Raises:
        ValueError: those variables ask for another exporter or protocol.
    """
    exporter = _chosen(["OTEL_TRACES_EXPORTER"], ["otlp", "none"])
    _chosen(_otlp_variables("PROTOCOL"), ["http/protobuf"])
    timeout_s = None if any(map(os.environ.get, _otlp_variables("TIMEOUT"))) else _EXPORT_S
    resource = Resource.create(names).merge(OTELResourceDetector().detect())  # the operator's variables come first
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    if exporter == "otlp":
        provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(url, timeout=timeout_s)))
    trace.set_tracer_provider(provider)
    return provider


def _otlp_variables(option: str) -> list[str]:
    return [f"OTEL_EXPORTER_OTLP_TRACES_{option}", f"OTEL_EXPORTER_OTLP_{option}"]


def _chosen(variables: Sequence[str], supported: Sequence[str]) -> str:
    """Return the value of the first variable that is set, or else the first supported one."""
    for name in variables:
        if value := os.environ.get(name, "").strip().lower():
            if value not in supported:
                raise ValueError(f"{name} is {value!r:.40}, but only {' or '.join(supported)} is supported")
            return value
    return supported[0]
