"""Tests the startup code that moves a Python server from the port in its code to the assigned one."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from swarmbus.features.applications.builders.python.fixed_port import build_port_hook
from tests.support.inputs.source_apps import create_build_request


@pytest.mark.parametrize(("widens", "host"), [("1", "0.0.0.0"), ("", "127.0.0.1")])
def test_only_fixed_port_is_replaced(tmp_path: Path, widens: str, host: str) -> None:
    hook = build_port_hook(
        create_build_request(tmp_path, {"app.py": ""}, FIXED_PORT="8080", LISTEN_ON_ALL_ADDRESSES=widens)
    )
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    code = "import socket\nfor port in 8080, 0: print(*socket.create_server(('127.0.0.1', port)).getsockname())"
    printed = subprocess.check_output((sys.executable, "-c", hook + code), env={"PORT": port}, text=True)
    assert printed.split()[:3] == [host, port, "127.0.0.1"]
