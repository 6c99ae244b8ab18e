"""Tests that keep ``swarmctl`` startup fast. ``tests.bench.cli`` prints the measurements."""

from __future__ import annotations

import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from swarmbus import BlockingClient, service_spec
from tests.support.fakes.control_server import ServedSocket

MODULES = (
    "import sys, swarmbus.cli.swarmctl as tool; tool.main(sys.argv[1:]); print(*sorted(sys.modules), file=sys.stderr)"
)
UNUSED_BY_READS = {
    "ipaddress",
    "pathlib",
    "textwrap",
    "swarmbus.cli.formatting.inspect_views",
    "swarmbus.cli.formatting.waiting",
    "swarmbus.client.waiting",
    "swarmbus.client.watch",
    "swarmbus.kit.messages.deployments",
    "swarmbus.kit.messages.rebalance",
    "swarmbus.kit.model.previous_release.spec_features",
    "swarmbus.kit.state",
}


def _imported_modules(*args: str) -> set[str]:
    done = subprocess.run([sys.executable, "-c", MODULES, *args], capture_output=True, text=True, check=True)
    return set(done.stderr.split())


@pytest.mark.parametrize("args", [("--help",), ("__complete", "ser")], ids=" ".join)
def test_main_help_and_command_completion_do_not_import_networking_modules(args: tuple[str, ...]) -> None:
    assert not _imported_modules(*args) & {"asyncio", "selectors", "socket", "ssl", "zmq"}


@pytest.mark.parametrize("args", [("service", "ls", "--help"), ("__complete", "service", "ls", "--")], ids=" ".join)
def test_subcommand_help_and_flag_completion_do_not_import_transport(args: tuple[str, ...]) -> None:
    assert not _imported_modules(*args) & {"zmq", "cryptography", "yaml", "textual"}


@pytest.mark.parametrize("args", [("service", "ls"), ("--version",)], ids=" ".join)
def test_command_does_not_import_server_modules(tmp_path: Path, args: tuple[str, ...]) -> None:
    with_socket = ServedSocket(tmp_path / "control.sock")
    try:
        loaded = _imported_modules("-s", with_socket.path, *args)
    finally:
        with_socket.close()
    assert {"msgspec", "zmq"} <= loaded
    assert not loaded & {"cryptography", "yaml", "textual"}


@pytest.mark.parametrize("command", ["service ls", "service ps web", "node ls", "why web", "logs web"])
def test_everyday_command_imports_only_needed_modules(tmp_path: Path, command: str) -> None:
    with closing(ServedSocket(tmp_path / "control.sock")) as served:
        with BlockingClient(served.path) as client:
            client.services.create(service_spec("web", command=["true"]))
        loaded = _imported_modules("-s", served.path, *command.split())
    assert "error:" not in loaded
    assert not (loaded - _imported_modules_at_start()) & UNUSED_BY_READS


def _imported_modules_at_start() -> set[str]:
    """Return the modules that the interpreter, the site's hooks, and the dependencies import in any case."""
    code = "import argparse, asyncio, msgspec, sys, zmq; print(*sys.modules)"
    return set(subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split())


@pytest.mark.parametrize("args", [("--help",), ("service", "--help")])
def test_piped_output_is_complete_despite_fast_exit(args: tuple[str, ...]) -> None:
    command = [sys.executable, "-m", "swarmbus.cli.swarmctl", *args]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert output.startswith("usage: swarmctl")
    assert output.endswith("\n")


def test_command_fails_when_output_cannot_be_written() -> None:
    with Path("/dev/full").open("w") as full:
        command = [sys.executable, "-m", "swarmbus.cli.swarmctl", "--help"]
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, check=False, env={})
    assert done.returncode == 1
    assert "No space left on device" in done.stderr


def test_interrupt_during_startup_exits_silently() -> None:
    code = (
        "import os, signal, sys, types\n"
        "loading = sys.modules['swarmbus.cli.swarmctl'] = types.ModuleType('swarmctl')\n"
        "loading.__getattr__ = lambda name: os.kill(os.getpid(), signal.SIGINT)\n"
        "from swarmbus.cli.entry_point import swarmctl\n"
        "swarmctl()\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (-signal.SIGINT, "")
