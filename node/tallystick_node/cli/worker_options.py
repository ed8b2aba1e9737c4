"""The options of `tallystick.connect` for the commands that execute a program's workflows."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import click

from tallystick._common.extras import install_advice
from tallystick.secrets import Env
from tallystick_node.cli.connection import Connection
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.python_objects import load_secrets


def secrets_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options for secrets to a command. Goes below `connection_options`."""

    @click.option(
        "--secret-env", "variables", metavar="PATTERN", multiple=True,
        help="Environment variables that the code may resolve as secrets, such as 'CRM_*'. May be repeated.",
    )  # fmt: skip
    @click.option(
        "--secrets", "sources", metavar="MODULE:NAME", multiple=True,
        help="A source of secrets, or a list as for connect(secrets=...). May be repeated.",
    )  # fmt: skip
    @click.option("--redact", is_flag=True, help="Keep tokens, private keys and AWS key ids out of the store.")
    @functools.wraps(command)
    def with_secrets(
        connection: Connection, *, variables: Sequence[str], sources: Sequence[str], redact: bool, **others: Any
    ) -> None:
        secrets = [each for text in sources for each in load_secrets(text)] + ([Env(*variables)] if variables else [])
        command(connection.with_options(secrets=secrets, redact=redact), **others)

    return with_secrets


def export_spans() -> Callable[[], object]:
    """Send spans over OTLP, unless the program has set up a provider. Return a function that sends the last ones."""
    try:
        from opentelemetry import trace

        if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
            from tallystick_node.host.span_export import start_export

            start_export({"service.name": "tallystick-worker"})
    except ImportError as error:
        advice = f"To install it, {install_advice('otel')}."
        raise CliError("--tracing needs OpenTelemetry", ExitCode.REFUSED, advice) from error
    except ValueError as error:
        advice = "Change that variable, or set up a tracer provider in the module of your workflows."
        raise CliError(str(error), ExitCode.USAGE, advice) from error
    return getattr(trace.get_tracer_provider(), "force_flush", lambda: None)
