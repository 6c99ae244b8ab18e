"""A new user sets up three hosts from a laptop, and the first host loses power."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from swarmbus import BlockingClient
from swarmbus.operations.ssh.tunnel import open_tunnel
from tests.process.permissions.test_shared_cluster_guide import receive_notifications
from tests.support.fakes.control_server import ServedSocket
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.hosts.ssh_machine import MISSING, SshMachine, write_shared_ssh
from tests.support.nodes.swarm import SHORT_HEARTBEAT_S, SWARMCTL, clean_environment
from tests.support.nodes.timers import SHORT_ALERT_CHECK, write_timers
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(900)]
ALERT_AFTER_S = 12 * SHORT_HEARTBEAT_S
"""The defaults have the same ratio, which decides whether the alert waits for the root cause."""
TIMERS = {**SHORT_ALERT_CHECK, "swarmbus.features.alerts.core.notifications:GAP_S": ALERT_AFTER_S}


@pytest.fixture
def network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[BridgedHosts, list[SshMachine]]]:
    """Yield a network whose host 0 is the laptop, and the servers m1 to m3, which the laptop's ssh knows."""
    if reason := unavailable_reason() or MISSING:
        pytest.skip(reason)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with ExitStack() as stack:
        cables = stack.enter_context(BridgedHosts(4))
        servers = [
            stack.enter_context(
                SshMachine(
                    tmp_path / f"m{number}",
                    f"m{number}",
                    address=cables.address(number),
                    wrapper=("nsenter", f"--net=/run/netns/{cables.namespace(number)}"),
                    environment={"PYTHONPATH": str(write_timers(tmp_path / "timers", TIMERS))},
                )
            )
            for number in (1, 2, 3)
        ]
        write_shared_ssh(tmp_path, servers)
        yield cables, servers


def test_connected_client_switches_manager_when_its_host_stops_responding(
    tmp_path: Path, network: tuple[BridgedHosts, list[SshMachine]]
) -> None:
    cables, address = network[0], f"ssh://m1,m2{tmp_path}/control.sock"

    def lose_host() -> None:
        notices: list[str] = []
        with (
            open_tunnel(address, address, notices.append) as socket,
            BlockingClient(socket, timeout_s=scaled(12)) as client,
        ):
            before = client.nodes.list()
            cables.disconnect(int(notices[0][-1]))
            assert client.nodes.list() == before

    with closing(ServedSocket(tmp_path / "control.sock")):
        in_network(cables.namespace(0), lose_host)


def test_commands_work_and_one_alert_names_node_when_first_host_loses_power(
    network: tuple[BridgedHosts, list[SshMachine]],
) -> None:
    cables, servers = network
    in_network(cables.namespace(0), lambda: _set_up_and_lose_first_host(cables, servers))


def _set_up_and_lose_first_host(cables: BridgedHosts, servers: list[SshMachine]) -> None:
    environment = clean_environment()

    def swarmctl(line: str) -> subprocess.CompletedProcess[str]:
        done = subprocess.run((*SWARMCTL, *line.split()), env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{line}: {done.stderr}"
        return done

    swarmctl("init root@m1")
    swarmctl(f"cluster update --dispatcher-heartbeat {SHORT_HEARTBEAT_S:g}s")
    swarmctl("node add --role manager root@m2")
    swarmctl("node add root@m3")
    swarmctl("node promote m3")
    assert "(also root@m2, root@m3)" in swarmctl("context ls").stdout
    with receive_notifications(cables.address(0)) as (address, received):
        swarmctl("service create --name web --driver process --replicas 3 -- sleep 100000")
        swarmctl("service create --name db --driver process --constraint node.hostname==m1 -- sleep 100000")
        swarmctl(f"alert create ops --to {address}/ --after {ALERT_AFTER_S:g}s")
        wait_until(lambda: swarmctl("node ls").stdout.count("Reachable") == 2, "all managers vote", timeout_s=60)

        cables.disconnect(1)
        servers[0].power_off()
        assert "through root@m1" not in swarmctl("node ls").stderr
        swarmctl("service create --name later --driver process --constraint node.hostname==m2 -- sleep 100000")
        assert swarmctl("exec later echo inside").stdout == "inside\n"
        wait_until(lambda: received, "an alert arrives", timeout_s=120)
        swarmctl("service scale web=4")

        # Any further alert about the node would arrive before the alert about an issue that starts now.
        swarmctl("service create -d --name unrelated --driver process --constraint node.labels.x==y -- sleep 100000")
        wait_until(lambda: any(b"unrelated" in body for _, body in received), "the next alert arrives", timeout_s=120)
        notifications = [json.loads(body) for _, body in received]
        assert len(notifications) == 2, notifications
        assert notifications[0]["title"].startswith("node m1 "), notifications
        assert "db" in notifications[0]["text"], notifications
        assert "m1" not in notifications[1]["title"], notifications
        swarmctl("service rm web db later unrelated")
