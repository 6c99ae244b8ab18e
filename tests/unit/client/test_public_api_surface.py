"""Tests for the public exports, and for parity between the async and blocking clients."""

from __future__ import annotations

import ast
import doctest
import importlib
import inspect
import subprocess
import sys
from pathlib import Path

import pytest

import swarmbus
import swarmbus.client.build
import swarmbus.public
from swarmbus.client.blocking import BlockingClient
from swarmbus.client.client import Client
from swarmbus.client.socket import control_socket
from swarmbus.kit.runtime.paths import well_known_socket


def calls(kind: type) -> dict[str, list[str]]:
    return {
        name: list(inspect.signature(member).parameters)
        for name, member in inspect.getmembers(kind, inspect.isfunction)
        if not name.startswith("_")
    }


@pytest.mark.parametrize("noun", Client.__annotations__)
def test_blocking_client_has_same_methods_as_async_client(noun: str) -> None:
    swarm = BlockingClient("/nowhere.sock")
    part = getattr(swarm, noun)
    assert calls(type(part)) == calls(type(part._part)) != {}
    assert BlockingClient.why.__doc__ == Client.why.__doc__
    swarm.close()


def test_package_exports_match_all_list() -> None:
    statements = ast.walk(ast.parse(inspect.getsource(swarmbus.public)))
    imports = [each for each in statements if isinstance(each, ast.ImportFrom) and each.module.startswith("swarmbus")]
    sources = {alias.name: importlib.import_module(each.module) for each in imports for alias in each.names}
    del sources["list_public_names"], sources["load_public_name"]
    assert set(sources) == set(swarmbus.__all__)
    assert all(getattr(swarmbus, name) is getattr(module, name) for name, module in sources.items())
    assert sorted(swarmbus.__all__) == swarmbus.__all__


def test_importing_client_does_not_import_workflows() -> None:
    code = "import sys; from swarmbus import Client, BlockingClient; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert "swarmbus.public" in modules
    assert "swarmbus.operations" not in modules


def test_star_import_provides_only_names_of_registered_features() -> None:
    code = "import swarmbus.kit.features as f; f.FEATURES = ('volume_moves',); from swarmbus import *; print(*dir())"
    names = set(subprocess.check_output([sys.executable, "-c", code], text=True).split())
    assert {"Client", "SocketUnavailable", "ProgressEvent", "deploy_stack", "move_volume"} <= names
    assert names.isdisjoint({"deploy_directory", "create_database"})


def test_every_public_name_is_documented() -> None:
    missing = [name for name in swarmbus.__all__ if not inspect.getdoc(getattr(swarmbus, name))]
    assert not missing


def test_spec_builder_doctests_pass() -> None:
    result = doctest.testmod(swarmbus.client.build)
    assert result.attempted > 0
    assert result.failed == 0


def test_control_socket_prefers_argument_then_variable_then_default(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("SWARM_SOCKET", "/from/environment")
    assert control_socket("/given") == "/given"
    assert control_socket() == "/from/environment"
    monkeypatch.delenv("SWARM_SOCKET")
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    assert control_socket() == str(tmp_path / "swarmbus" / "control.sock") == str(well_known_socket())
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    assert control_socket().endswith("swarmbus-1000/control.sock")
    monkeypatch.setattr("os.geteuid", lambda: 0)
    assert control_socket() == "/run/swarmbus/control.sock"
