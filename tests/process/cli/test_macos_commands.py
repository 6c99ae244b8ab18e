"""Tests ``swarmctl`` without the Linux-only calls, against a real node over a real ssh connection."""

from __future__ import annotations

import json
import subprocess
import urllib.request
from pathlib import Path

import pytest

from tests.process.dashboard_access.test_local_dashboard import IDLE, post
from tests.support.hosts.macos_client import SWARMCTL, MacClient
from tests.support.hosts.ssh_machine import MISSING, SshMachine
from tests.support.nodes.swarm import Swarm
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.skipif(MISSING != "", reason=MISSING)]


@pytest.mark.timeout(300)
def test_swarmctl_deploys_reads_logs_execs_and_forwards_port_on_macos(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = tmp_path / "shop"
    app.mkdir()
    (app / "index.html").write_text("hello")
    (app / "Procfile").write_text("web: echo started; exec /usr/bin/python3 -m http.server $PORT\n")
    with Swarm(tmp_path) as swarm, SshMachine(tmp_path / "m1", "m1") as machine:
        node, mac = swarm.start("n1"), MacClient(tmp_path, machine.bin)
        monkeypatch.chdir(app)
        mac.swarmctl("context", "add", "home", f"ssh://m1{node.control_socket}")
        mac.swarmctl("context", "use", "home")
        mac.swarmctl("deploy", "--stable", "1s")
        wait_until(lambda: "started" in mac.swarmctl("logs", "shop_web"), "the task's output is logged")
        assert mac.swarmctl("exec", "shop_web", "cat", "index.html") == "hello"

        command = (*SWARMCTL, "port-forward", "shop_web", "0:80")
        with subprocess.Popen(command, env=mac.environment, stdout=subprocess.PIPE, text=True) as forwarder:
            try:
                assert forwarder.stdout is not None
                address = forwarder.stdout.readline().split()[0]
                direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
                with direct.open(f"http://{address}", timeout=scaled(20)) as response:
                    assert response.read() == b"hello"
            finally:
                forwarder.terminate()


@pytest.mark.timeout(300)
def test_dashboard_deploys_over_ssh_and_keeps_link_out_of_arguments_on_macos(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm, SshMachine(tmp_path / "m1", "m1") as machine:
        node, mac, opened = swarm.start("n1"), MacClient(tmp_path, machine.bin), tmp_path / "opened"
        (machine.bin / "open").write_text(f'#!/bin/sh\necho "$1" > {opened}.new && mv {opened}.new {opened}\n')
        (machine.bin / "open").chmod(0o755)
        mac.swarmctl("context", "add", "home", f"ssh://m1{node.control_socket}")
        environment = {name: value for name, value in mac.environment.items() if not name.startswith("SUDO_")}
        environment["BROWSER"] = "open"
        command = (*SWARMCTL, "-s", "home", "dashboard")
        with subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL) as dashboard:
            try:
                wait_until(opened.exists, "the browser starts")
                page = Path(opened.read_text().strip().removeprefix("file://"))
                origin, code = page.read_text().split("url=")[1].split('"')[0].split("/#/login/")
                token = json.loads(post(f"{origin}/ui/login", {"code": code})[1])["token"]
                status, text = post(f"{origin}/ui/stack/deploy", {"stack": "shop", "file": IDLE}, token)
                assert status == 200, text
                assert "shop_web" in node.swarmctl("service", "ls")
            finally:
                dashboard.terminate()
        assert (dashboard.returncode, page.exists()) == (0, False)
