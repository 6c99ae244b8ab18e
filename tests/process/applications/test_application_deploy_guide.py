"""Follows the guide to deploying a directory as an HTTPS website.

The setup has two fresh hosts that are reachable over ssh, and an ACME server, on a private network.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.hosts.ssh_machine import MISSING, SshMachine
from tests.support.manual import Shell, run_page
from tests.support.nodes.timers import SHORT_CRASH_WATCH, write_timers
from tests.support.paths import ROOT
from tests.support.third_party.pebble import Pebble, pebble

pytestmark = [pytest.mark.netns, pytest.mark.process, pytest.mark.timeout(600)]

GUIDE = ROOT / "docs" / "get-started" / "deploy-from-source.md"
SITE = "guests.example.org"
HOSTS = ("10.0.0.5", "10.0.0.6")
LAPTOP = len(HOSTS)
PORTS = re.compile(r"^    ports: .*$", re.MULTILINE)


def test_application_deploy_guide_commands_work_on_fresh_hosts(tmp_path: Path) -> None:
    if reason := MISSING or unavailable_reason() or ("" if shutil.which("curl") else "curl is not installed"):
        pytest.skip(reason)
    with BridgedHosts(LAPTOP + 1) as cables, ExitStack() as running:
        laptop = cables.wrapper(LAPTOP)
        acme_server = running.enter_context(
            pebble(tmp_path, host=cables.address(LAPTOP), resolve_to=cables.address(1), wrapper=laptop)
        )
        timers = write_timers(tmp_path / "timers", SHORT_CRASH_WATCH)
        for number in range(LAPTOP):
            name, address = f"m{number + 1}", cables.address(number)
            machine = SshMachine(
                tmp_path / name,
                name,
                address=address,
                wrapper=cables.wrapper(number),
                environment={**acme_server.environment, "PYTHONPATH": str(timers)},
            )
            running.enter_context(machine)
        _configure_client(tmp_path, cables, acme_server)
        in_network(cables.namespace(LAPTOP), lambda: _follow_guide(tmp_path, cables, acme_server))


def _configure_client(directory: Path, cables: BridgedHosts, acme_server: Pebble) -> None:
    """Configure ssh for both hosts, and curl for the website's name and the ACME server's root certificate."""
    (directory / "config").write_text(
        "".join(f"Include {directory}/m{number + 1}/config\n" for number in range(LAPTOP))
    )
    (directory / "bin").mkdir()
    (directory / "bin/ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {directory}/config "$@"\n')
    (directory / "bin/ssh").chmod(0o755)
    fetch_root = (*cables.wrapper(LAPTOP), "curl", "-sk", f"{acme_server.management}/roots/0")
    (directory / "root.pem").write_bytes(subprocess.run(fetch_root, capture_output=True, check=True).stdout)
    (directory / ".curlrc").write_text(f'cacert = "{directory}/root.pem"\nresolve = "{SITE}:443:{cables.address(1)}"\n')
    shutil.copytree(ROOT / "examples/guestbook", directory / "examples/guestbook")


def _follow_guide(directory: Path, cables: BridgedHosts, acme_server: Pebble) -> None:
    """Run each command of the guide, substituting the test's hosts and ACME server."""
    guide = re.sub(r"https://acme[\w.-]*/directory", acme_server.directory, GUIDE.read_text())
    for number, address in enumerate(HOSTS):
        guide = guide.replace(address, cables.address(number))
    shell = Shell(
        directory, {"CURL_HOME": str(directory), "XDG_CONFIG_HOME": str(directory), "XDG_CACHE_HOME": str(directory)}
    )
    try:
        shell.run(f"cd {directory}")
        before, _, behind = guide.partition("```yaml\n")
        port, _, after = behind.partition("```")
        run_page(shell, before)
        stack = directory / "examples/guestbook/stack.yaml"
        changed, count = PORTS.subn(port.rstrip(), stack.read_text())
        assert count == 1, "only the website has ports"
        stack.write_text(changed)
        run_page(shell, after)
    finally:
        shell.close()
