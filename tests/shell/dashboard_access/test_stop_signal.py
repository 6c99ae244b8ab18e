"""Tests that Ctrl+C doesn't interrupt an operation of the local dashboard without a warning."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.waiting import scaled

SCRIPT = """
import asyncio, signal, sys
from swarmbus.features.dashboard_access.cli.local import wait_for_stop_signal

def send():
    signal.raise_signal(signal.Signals[sys.argv[1]])

async def main():
    asyncio.get_running_loop().call_soon(send)
    await wait_for_stop_signal(sys.argv[2:], lambda text: (print(text), send()))

signal.signal(signal.SIGINT, signal.SIG_DFL)
asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("arguments", "count"), [(["SIGINT"], 0), (["SIGINT", "Restore"], 1), (["SIGTERM", "Restore"], 0)]
)
def test_only_first_interrupt_of_an_operation_warns(arguments: list[str], count: int) -> None:
    output = subprocess.check_output([sys.executable, "-c", SCRIPT, *arguments], text=True, timeout=scaled(60))
    assert output.count("warning: still running: Restore") == count
