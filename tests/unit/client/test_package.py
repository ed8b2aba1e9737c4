"""The `tallystick` package exports all its names and imports them lazily."""

from __future__ import annotations

import ast
import importlib
import inspect
import subprocess
import sys

import pytest

import tallystick


def test_every_public_name_is_there() -> None:
    for name in tallystick.__all__:
        assert getattr(tallystick, name) is not None, name


def test_type_checkers_see_the_same_names_as_programs() -> None:
    block = next(node for node in ast.parse(inspect.getsource(tallystick)).body if isinstance(node, ast.If))
    imported = {alias.asname: line.module for line in block.body for alias in line.names}  # `as` exports a name

    assert {*imported, "__version__"} == set(tallystick.__all__)
    for name, module in imported.items():
        assert getattr(importlib.import_module(module), name) is getattr(tallystick, name), name


def test_agent_and_client_are_one_class_each() -> None:
    assert tallystick.Agent.__bases__ == tallystick.Client.__bases__ == (object,)


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="nonsense"):
        getattr(tallystick, "nonsense")  # noqa: B009 - mypy would refuse the plain form


def test_the_errors_alone_load_no_grpc() -> None:
    code = "import sys, tallystick.errors, tallystick.testing; assert 'grpc' not in sys.modules, 'grpc is loaded'"
    done = subprocess.run([sys.executable, "-c", code], check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_without_addresses_a_client_has_those_of_the_command_line(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ENDPOINTS", "NAMESPACE"):
        monkeypatch.delenv(f"TALLYSTICK_{name}", raising=False)
    client = tallystick.connect()
    assert (client.endpoints[0], client.namespace) == ("127.0.0.1:7420", "default")
    monkeypatch.setenv("TALLYSTICK_ENDPOINTS", "node-1:7420,node-2:7420")
    monkeypatch.setenv("TALLYSTICK_NAMESPACE", "demo")
    client = tallystick.connect()
    assert (client.endpoints, client.namespace) == (("node-1:7420", "node-2:7420"), "demo")
    assert tallystick.connect(namespace="other").namespace == "other"
    assert tallystick.connect("node-3:7420").namespace == "default"


def test_all_names_are_listed_before_they_are_loaded() -> None:
    program = "import tallystick; print(*dir(tallystick))"
    names = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert {"connect", "Client", "ops", "sync", "step"} <= set(names)
