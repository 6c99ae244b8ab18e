"""A node keeps the options that 0.5.0 started it with, or requests them, although that version stored none."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.installed_nodes import PREVIOUS_PYTHON, prepare_previous_release
from tests.support.nodes.swarm import clean_environment

pytestmark = [pytest.mark.timeout(300), pytest.mark.skipif(bool(unavailable_reason()), reason="needs namespaces")]


class Hosts:
    """Two hosts without a default route, each with one node."""

    def __init__(self, network: BridgedHosts, directory: Path, previous: Path) -> None:
        self.network, self.directory, self._previous = network, directory, previous

    def run(self, host: int, program: str, line: str, *, is_old: bool = False, fails: bool = False, **env: str) -> str:
        state = self.directory / str(host)
        arguments = f"{line} --state-dir {state}" if program == "supervisor" else f"-s {state}/control.sock {line}"
        python = (PREVIOUS_PYTHON if is_old else sys.executable, "-P", "-m", f"swarmbus.cli.{program}")
        done = subprocess.run(
            (*self.network.wrapper(host), *python, *arguments.split()),
            env=clean_environment() | env | ({"PYTHONPATH": str(self._previous)} if is_old else {}),
            cwd=self.directory if is_old else "/",
            capture_output=True,
            text=True,
            check=False,
        )
        assert bool(done.returncode) == fails, done.stderr
        return done.stderr if fails else done.stdout

    def up(self, host: int, flags: str = "", *, is_old: bool = False, fails: bool = False, **env: str) -> str:
        return self.run(host, "supervisor", f"up --detach {flags}", is_old=is_old, fails=fails, **env)

    def down(self, host: int, *, is_old: bool = False) -> None:
        self.run(host, "supervisor", "down", is_old=is_old)

    def start_both(self, role: str, *, is_old: bool = True) -> None:
        first = f"{self.network.address(0)}:4242"
        self.up(0, f"--listen-remote-api {first} --hostname n0", is_old=is_old)
        token = self.run(0, "swarmctl", f"cluster join-token -q {role}").strip()
        self.up(1, f"--join-addr {first} --hostname n1", is_old=is_old, SWARMBUS_JOIN_TOKEN=token)

    def read_address(self, host: int) -> str:
        return json.loads(self.run(host, "supervisor", "status --json"))["remote_addr"]


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return prepare_previous_release(tmp_path_factory.mktemp("previous"))


@pytest.fixture
def hosts(previous: Path) -> Iterator[Hosts]:
    with BridgedHosts(2) as network, tempfile.TemporaryDirectory(prefix="sb-") as directory:
        both = Hosts(network, Path(directory), previous)
        yield both
        for host in (1, 0):
            if Path(directory, str(host), "certificates").exists():
                both.run(host, "supervisor", "down --tasks")


def test_node_keeps_flags_and_variables_when_this_version_stops_it(hosts: Hosts) -> None:
    hosts.up(0, "--listen-remote-api 127.0.0.1:5242 --log-file node.log", is_old=True, SWARMBUS_HOSTNAME="solo")
    hosts.down(0)
    (hosts.directory / "node.log").unlink()
    hosts.up(0)
    assert hosts.read_address(0) == "127.0.0.1:5242"
    assert hosts.run(0, "swarmctl", "node ls --format {{.Hostname}}") == "solo\n"
    assert (hosts.directory / "node.log").exists()


def test_manager_requests_original_flags_when_its_address_would_change(hosts: Hosts) -> None:
    hosts.up(0, "--listen-remote-api 127.0.0.1:5242", is_old=True)
    hosts.down(0, is_old=True)
    for _ in range(2):
        assert "127.0.0.1:5242" in hosts.up(0, fails=True)
    hosts.up(0, "--listen-remote-api 127.0.0.1:5242")


@pytest.mark.parametrize("is_stopped_by_old", [True, False])
def test_node_without_flags_starts_without_flags(hosts: Hosts, *, is_stopped_by_old: bool) -> None:
    hosts.up(0, is_old=True)
    hosts.down(0, is_old=is_stopped_by_old)
    hosts.up(0)


def test_worker_requests_original_flags_when_it_has_no_record_of_them(hosts: Hosts) -> None:
    hosts.start_both("worker")
    hosts.down(1, is_old=True)
    assert "original options" in hosts.up(1, fails=True)
    hosts.up(1, "--reset-options")
    assert hosts.read_address(1) == f"{hosts.network.address(1)}:4242"


def test_manager_does_not_change_to_loopback_address_when_its_peers_are_remote(hosts: Hosts) -> None:
    hosts.start_both("manager", is_old=False)
    hosts.down(1)
    for flag in ("--listen-remote-api 127.0.0.1:4242", "--advertise-remote-api localhost:4242"):
        assert "other managers" in hosts.up(1, flag, fails=True)
    hosts.up(1, "--reset-options")
    assert hosts.read_address(1) == f"{hosts.network.address(1)}:4242"
