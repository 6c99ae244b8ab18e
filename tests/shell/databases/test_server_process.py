"""The wrapper around a database server's process."""

from __future__ import annotations

import subprocess
import sys

from tests.support.waiting import scaled

PROGRAM = """
import signal, sys
from contextlib import suppress
from swarmbus.features.databases.programs.server.process import ServerProcess
from swarmbus.features.databases.programs.stop_signals import Stopped

def stop(*_):
    raise Stopped

SERVER = '''
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
os.kill(os.getppid(), signal.SIGTERM)
signal.sigwait({signal.SIGINT})
os.write(1, b"line\\\\n" * 5000 + b"last\\\\n")
os._exit(0)
'''
signal.signal(signal.SIGTERM, stop)
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
with suppress(Stopped), ServerProcess((sys.executable, "-c", SERVER), ()) as server:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    server.keep_running(600)
"""


def test_server_log_is_complete_after_stop_signal() -> None:
    result = subprocess.run((sys.executable, "-c", PROGRAM), capture_output=True, timeout=scaled(60), check=False)
    assert (result.returncode, result.stderr[-10:]) == (0, b"line\nlast\n")
