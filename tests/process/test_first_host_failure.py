"""A new user sets up three hosts from a laptop, and the first host loses power."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.process.test_shared_cluster_guide import receive_notifications
from tests.support.netns import BridgedHosts, unavailable_reason
from tests.support.own_network import in_network
from tests.support.ssh_machine import MISSING, SshMachine
from tests.support.swarm import SWARMCTL, clean_environment
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(900)]


def test_commands_work_and_one_alert_names_node_when_first_host_loses_power(tmp_path: Path) -> None:
    if reason := unavailable_reason() or MISSING:
        pytest.skip(reason)
    with ExitStack() as stack:
        cables = stack.enter_context(BridgedHosts(4))
        servers = [
            stack.enter_context(
                SshMachine(
                    tmp_path / f"m{number}",
                    f"m{number}",
                    address=cables.address(number),
                    wrapper=("nsenter", f"--net=/run/netns/{cables.namespace(number)}"),
                )
            )
            for number in (1, 2, 3)
        ]
        (tmp_path / "config").write_text("".join((server.directory / "config").read_text() for server in servers))
        (tmp_path / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {tmp_path}/config "$@"\n')
        (tmp_path / "ssh").chmod(0o755)
        in_network(cables.namespace(0), lambda: _set_up_and_lose_first_host(tmp_path, cables, servers))


def _set_up_and_lose_first_host(laptop: Path, cables: BridgedHosts, servers: list[SshMachine]) -> None:
    environment = {**clean_environment(), "PATH": f"{laptop}:{os.environ['PATH']}", "XDG_CONFIG_HOME": str(laptop)}

    def swarmctl(line: str) -> subprocess.CompletedProcess[str]:
        done = subprocess.run((*SWARMCTL, *line.split()), env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{line}: {done.stderr}"
        return done

    swarmctl("init root@m1")
    swarmctl("node add --role manager root@m2")
    swarmctl("node add root@m3")
    swarmctl("node promote m3")
    assert "(also root@m2, root@m3)" in swarmctl("context ls").stdout
    with receive_notifications(cables.address(0)) as (address, received):
        swarmctl("service create --name web --driver process --replicas 3 -- sleep 100000")
        swarmctl("service create --name db --driver process --constraint node.hostname==m1 -- sleep 100000")
        swarmctl(f"alert create ops --to {address}/ --after 10s")
        wait_until(lambda: swarmctl("node ls").stdout.count("Reachable") == 2, "all managers vote", timeout_s=60)

        cables.disconnect(1)
        servers[0].power_off()
        assert "through root@m1" not in swarmctl("node ls").stderr
        swarmctl("service create --name later --driver process --constraint node.hostname==m2 -- sleep 100000")
        assert swarmctl("exec later echo inside").stdout == "inside\n"
        wait_until(lambda: received, "an alert arrives", timeout_s=120)
        swarmctl("service scale web=4")
        assert "m1" in swarmctl("node ls --filter name=m1").stdout
        (notification,) = (json.loads(body) for _, body in received)
        assert "node m1" in notification["title"], notification
        assert "db" in notification["text"], "the effects are listed below the cause"
        swarmctl("service rm web db later")
