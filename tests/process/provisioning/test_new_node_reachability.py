"""Tests the connection check of ``swarmctl node add``, between hosts in network namespaces with real firewall rules."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking.sites import SITE_LABEL
from swarmbus.kit.model.objects import EngineDescription, ManagerStatus, Node, NodeDescription, NodeStatus
from swarmbus.kit.model.specs import Annotations, NodeSpec
from swarmbus.kit.model.states import NodeState
from swarmbus.operations.provision.reachability import NewNode, check_reachability
from swarmbus.operations.provision.remote_host import RemoteHost
from swarmbus.operations.ssh.addresses import NodeLogin
from swarmbus.operations.ssh.known_nodes import edit_known_nodes
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.ssh_machine import MISSING, SshMachine
from tests.support.nodes.swarm import SWARMCTL, clean_environment

REASON = MISSING or unavailable_reason()
pytestmark = [pytest.mark.timeout(900), pytest.mark.skipif(REASON != "", reason=REASON)]
LEADER = Node(
    id=NodeId("m1"),
    description=NodeDescription(hostname="m1"),
    status=NodeStatus(state=NodeState.READY, addr="10.77.0.1"),
    manager_status=ManagerStatus(leader=True),
    remote_addr="10.77.0.1:4242",
)
LISTENERS = """import socket, sys
held = [socket.create_server(("", port)) for port in (4240, 4242, 4243, 4244)]
print(flush=True)
sys.stdin.read()
"""
SSH = """#!/bin/sh
case " $* " in *" m1 "*) exec {wrapper} {m1}/ssh "$@";; *) exec {wrapper} {m2}/ssh "$@";; esac
"""


class Hosts:
    """The hosts m1 and m2. ssh connects from m1's namespace, which has no default route."""

    def __init__(self, cables: BridgedHosts, directory: Path) -> None:
        self.cables, self.directory = cables, directory

    def filter(self, number: int, rule: str, hook: str = "input") -> None:
        """Add a rule to a host. The firewall report omits the hook ``ingress``, so it acts as a provider's firewall."""
        family, device = ("netdev", "device eth0") if hook == "ingress" else ("inet", "")
        script = f"table {family} test {{ chain rules {{ type filter hook {hook} {device} priority 0; {rule}; }}; }}"
        subprocess.run((*self.cables.wrapper(number), "nft", script), check=True)

    def flush(self, number: int) -> None:
        subprocess.run((*self.cables.wrapper(number), "nft", "flush", "ruleset"), check=True)

    def check(self, *, is_manager: bool = False, leader: Node = LEADER, **settings: str) -> str:
        lines: list[str] = []
        new = NewNode(RemoteHost("m2"), settings, is_manager, is_root=True, manager=LEADER.remote_addr)
        check_reachability(new, [leader], lines.append, defer=None)
        return "\n".join(lines[1:])


@pytest.fixture
def bare(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hosts]:
    with BridgedHosts(2) as cables, ExitStack() as stack:
        bins = {}
        for number, name in enumerate(("m1", "m2")):
            machine = SshMachine(tmp_path / name, name, address=cables.address(number), wrapper=cables.wrapper(number))
            bins[name] = stack.enter_context(machine).bin
        (tmp_path / "ssh").write_text(SSH.format(wrapper=" ".join(cables.wrapper(0)), **bins))
        (tmp_path / "ssh").chmod(0o755)
        monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
        yield Hosts(cables, tmp_path)


@pytest.fixture
def hosts(bare: Hosts) -> Iterator[Hosts]:
    """Yield the hosts, with a manager's listeners on m1, and this checkout as the installation on m2."""
    python = "/opt/swarmbus/bin/python3"
    install = (
        f"""mkdir -p /opt/swarmbus/bin; printf '#!/bin/sh\\nexec {sys.executable} "$@"' >{python}; chmod +x {python}"""
    )
    subprocess.run(("ssh", "m2", install), check=True)
    with edit_known_nodes() as known:
        known.remember_login(LEADER.id, NodeLogin("m1"))
    command = (*bare.cables.wrapper(0), sys.executable, "-c", LISTENERS)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as listeners:
        assert listeners.stdout is not None
        assert listeners.stdout.readline()
        yield bare


def test_open_ports_cause_no_warning_even_if_firewall_admits_only_other_nodes(hosts: Hosts) -> None:
    hosts.filter(1, "ip saddr != 10.77.0.1 th dport 4240-4245 drop")
    assert hosts.check(is_manager=True) == ""


def test_host_firewall_is_reported_with_command_that_opens_ports(hosts: Hosts) -> None:
    hosts.filter(1, "tcp dport 4240 drop; udp dport 4245 drop")
    output = hosts.check()
    assert "warning: m1 cannot reach m2 at 10.77.0.2 on 4240/tcp (no response), 4245/udp (no response)" in output
    assert "NAT" not in output
    subprocess.run(("ssh", "m2", output.split("`")[1]), check=True)
    assert hosts.check() == ""


def test_external_firewall_or_nat_is_reported_and_blocks_only_manager(hosts: Hosts) -> None:
    hosts.filter(1, "tcp dport 4240-4244 drop", "ingress")
    output = hosts.check()
    assert "on 4240/tcp (no response)\n" in output
    assert "including the provider's" in output
    assert "if m2 is behind NAT" in output
    with pytest.raises(
        FailedPrecondition, match=r"m2 cannot join as a manager: m1 cannot reach m2 .* 4244/tcp"
    ) as error:
        hosts.check(is_manager=True)
    assert "--advertise-remote-api PUBLIC:4242" in error.value.__notes__[1]


def test_warning_waits_for_site_detection_and_sites_are_not_probed(hosts: Hosts) -> None:
    spec = NodeSpec(annotations=Annotations(labels={SITE_LABEL: "attic"}))
    nodes = [LEADER, Node(id=NodeId("w"), spec=spec, status=replace(LEADER.status, addr="10.77.0.9"))]
    new = NewNode(RemoteHost("m2"), {}, is_manager=False, is_root=True, manager=LEADER.remote_addr)
    lines, deferred = list[str](), list[str]()
    check_reachability(new, nodes, lines.append, deferred.append)
    assert not deferred
    hosts.filter(1, "tcp dport 4240 drop", "ingress")
    check_reachability(new, nodes, lines.append, deferred.append)
    assert set(lines) == {"checking the connections between the nodes"}
    assert "m1 cannot reach m2" in deferred[0]


def test_advertised_address_of_another_host_is_reported(hosts: Hosts) -> None:
    assert "m1 cannot reach m2 at 10.77.0.1 on 4240/tcp" in hosts.check(SWARMBUS_ADVERTISE_REMOTE_API="10.77.0.1:4242")


def test_blocked_ports_of_existing_node_are_reported(hosts: Hosts) -> None:
    hosts.filter(0, "tcp dport { 4240, 4244 } reject with tcp reset")
    assert hosts.check() == "", "the node may have another mesh port, and a worker doesn't use Raft"
    report = ("HostFirewall/4/tcp/closed/4240-4240/ufw allow", "HostFirewall/4/udp/closed/1-65535/ufw allow")
    leader = replace(LEADER, description=NodeDescription(hostname="m1", engine=EngineDescription(plugins=report)))
    assert "run `ufw allow 4240/tcp && ufw allow 4245/udp` as root on m1" in hosts.check(leader=leader)
    with pytest.raises(FailedPrecondition, match=r"m2 cannot reach m1 at 10.77.0.1 on 4244/tcp"):
        hosts.check(is_manager=True)


def test_worker_does_not_try_to_join_when_firewall_blocks_join_endpoint(hosts: Hosts) -> None:
    hosts.filter(0, "tcp dport 4243 reject with tcp reset")
    engine = EngineDescription(plugins=("HostFirewall/4/tcp/closed/4243-4243/ufw allow",))
    with pytest.raises(FailedPrecondition, match="m2 cannot join as a worker") as error:
        hosts.check(leader=replace(LEADER, description=NodeDescription(hostname="m1", engine=engine)))
    assert "run `ufw allow 4243/tcp` as root on m1" in error.value.__notes__


def test_firewall_report_decides_without_failing_when_no_login_works(hosts: Hosts) -> None:
    (hosts.directory / "m1" / "known").write_text("")
    hosts.filter(1, "tcp dport 4244 drop")
    output = hosts.check(is_manager=True)
    assert "warning: other nodes cannot reach m2 at 10.77.0.2 on 4244/tcp (blocked by its firewall)" in output
    assert "cannot check that the other nodes can reach 10.77.0.2 on 4240/tcp, 4242/tcp" in output


def test_node_add_warns_about_blocked_worker_and_checks_again_when_repeated(bare: Hosts) -> None:
    def swarmctl(*args: str, code: int = 0) -> str:
        environment = clean_environment() | {name: os.environ[name] for name in ("PATH", "XDG_CONFIG_HOME")}
        done = subprocess.run(
            (*bare.cables.wrapper(0), *SWARMCTL, *args), env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == code, done.stderr
        return done.stderr

    swarmctl("init", "m1")
    bare.filter(1, "tcp dport 4240-4244 drop", "ingress")
    assert "cannot join as a manager" in swarmctl("node", "add", "--role", "manager", "m2", code=1)
    for _ in range(2):
        output = swarmctl("node", "add", "m2")
        assert "warning: m1 cannot reach m2 at 10.77.0.2 on 4240/tcp" in output
        assert "joined the cluster as a worker" in output
    bare.flush(1)
    with edit_known_nodes() as known:
        known.logins.clear()  # The client runs on m1's network stack, so it needs no login to connect from there.
    assert "cannot" not in swarmctl("node", "add", "m2")
