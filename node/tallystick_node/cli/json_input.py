"""JSON that people give to commands: in files, and as arguments."""

from __future__ import annotations

from typing import IO, Final, cast

import click
import orjson

from tallystick import JSON
from tallystick._common.printable import size
from tallystick._common.text_files import decode_text
from tallystick.errors import Invalid
from tallystick.json_text import from_text
from tallystick.workflows.arguments import Input
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.core.json_values import JsonValue, check_depth, parse_json

FILE_BYTES: Final = 128 * 1024 * 1024
"""Largest file of JSON that a command reads: enough for the largest state, indented or in UTF-16."""


def read_json_file(file: IO[bytes], name: str) -> JSON:
    """Read and parse an open file, which may be endless. Raises `CliError`."""
    data = file.read(FILE_BYTES + 1)
    if len(data) > FILE_BYTES:
        raise CliError(f"{name} is larger than {size(FILE_BYTES)}, the limit for a file of JSON", ExitCode.USAGE)
    return read_json(data, name)


def read_json(data: bytes, name: str) -> JSON:
    """Parse the content of the JSON file `name`. Bytes are read as commands print them.

    Raises:
        CliError: it is not JSON, has a key twice, or has an integer beyond 64 bits.
    """
    try:
        return parse_typed(decode_text(data), name)
    except ValueError as error:
        raise CliError(f"{name}: {error}", ExitCode.USAGE) from error
    except Invalid as error:
        raise CliError(error.message, ExitCode.USAGE) from error


def parse_typed(text: str, name: str) -> JSON:
    """Parse JSON that a person has written. Raises `Invalid`, also for a key that would silently replace another."""
    try:
        value = from_text(text)
    except Invalid as error:
        parse_json(text.encode(), name)  # Its errors say more, such as which integer is too long.
        raise Invalid(f"{name}: {error.message}", reason=error.reason) from error
    check_depth(cast("JsonValue", value), name)
    return value


def read_argument(text: str) -> Input:
    """Parse an argument of a workflow. The worker chooses between its value and its text by the annotation."""
    value, _ = read_value(text)
    return Input(value, None if isinstance(value, str) else text)


def read_value(text: str) -> tuple[JSON, bool]:
    """Parse a value, which is JSON or any other text, and return whether it is JSON.

    Raises:
        CliError: it is JSON with a key twice, or with an integer beyond 64 bits.
    """
    try:
        orjson.loads(text)
    except orjson.JSONDecodeError:
        if text.lstrip().startswith(("{", "[")):
            advice = "For JSON, put keys and texts in double quotes, and the whole value in single ones."
            click.echo(f"warning: a value begins like JSON but isn't valid, so it is used as text. {advice}", err=True)
        return text, False
    try:
        return parse_typed(text, "VALUE"), True
    except Invalid as error:
        advice = "Text is stored as it is: write it in double quotes inside of single ones, such as '\"123\"'."
        raise CliError(error.message, ExitCode.USAGE, advice) from error
