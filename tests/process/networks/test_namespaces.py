"""Tests that network namespaces are found by name regardless of the node's mounts.

The tests run in their own mount namespace, with their own /run.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading

import pytest

from swarmbus.overlay.shell.namespaces import call_in_namespace_async
from tests.support.hosts.netns import unavailable_reason
from tests.support.nodes.swarm import clean_environment
from tests.support.paths import ROOT
from tests.support.running import RUN_S, run_async
from tests.support.waiting import scaled

pytestmark = pytest.mark.netns
SIMULATED_HOST = (
    "unshare",
    "--mount",
    "--pid",
    "--fork",
    "--mount-proc",
    "--propagation",
    "private",
    "--",
    "sh",
    "-ec",
)
"""Simulates a host. Its first process owns the mounts, and all other processes exit with it."""
UNIT = "unshare --mount --propagation slave --"
"""Runs a command as systemd runs a unit with ``PrivateTmp``."""
NAMESPACES_MODULE = "swarmbus.overlay.shell.namespaces"


def run_script(script: str) -> list[str]:
    """Run a script on a simulated host, in which ``make`` and ``look`` create and check a namespace as a node does."""
    make = f"import asyncio, {NAMESPACES_MODULE} as s; asyncio.run(s.ensure_namespace('room'))"
    check = f"import {NAMESPACES_MODULE} as s; print(s.exists('room'))"
    setup = "mount -t tmpfs none /run; mount --make-rshared /; mkdir /run/netns"
    command = (*SIMULATED_HOST, f"{setup}; {script}", "sh", sys.executable, make, check)
    done = subprocess.run(
        command, env=clean_environment(), cwd=ROOT, capture_output=True, text=True, check=False, timeout=scaled(60)
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@pytest.fixture(autouse=True)
def _require_namespaces() -> None:
    if reason := unavailable_reason():
        pytest.skip(reason)


def test_network_namespace_is_found_after_restart_in_private_mount_namespace() -> None:
    assert run_script(f'{UNIT} "$1" -c "$2"; {UNIT} "$1" -c "$3"; "$1" -c "$3"') == ["True", "True"]


def test_network_namespace_is_created_when_stale_file_has_its_name() -> None:
    assert run_script('touch /run/netns/room; "$1" -c "$3"; "$1" -c "$2"; "$1" -c "$3"') == ["False", "True"]


def test_event_loop_keeps_running_during_namespace_operation() -> None:
    async def scenario() -> None:
        loop_ran = threading.Event()
        asyncio.get_running_loop().call_soon(loop_ran.set)
        assert await call_in_namespace_async("/proc/self/ns/net", lambda: loop_ran.wait(RUN_S / 2))

    run_async(scenario())
