"""`make demo` succeeds and leaves nothing behind."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from swarmbus.cli.demo.__main__ import ADDRESSES
from tests.support.nodes.swarm import clean_environment, processes_of

pytestmark = pytest.mark.timeout(300)


def test_demo_succeeds_and_leaves_no_process_port_or_file() -> None:
    with tempfile.TemporaryDirectory(prefix="sb-") as directory:
        # A variable that is meant for the user's real node must not reach the demo's nodes.
        environment = {**clean_environment(), "TMPDIR": directory, "SWARMBUS_JOIN_ADDR": "127.0.0.1:1"}
        command = [sys.executable, "-P", "-m", "swarmbus.cli.demo"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        assert re.search(r"\d+ requests succeeded, 0 failed", done.stdout)
        assert processes_of(Path(directory)) == []
        assert list(Path(directory).glob("swarmbus-demo-*")) == []
    port = int(re.search(r"behind port (\d+)", done.stdout)[1])
    for address in ADDRESSES:
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((address, port))
