"""Tests that no kind of task reaches a host outside a rehearsal. All hosts are network namespaces of the test."""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from swarmbus.kit.model.paused_activities import with_all_paused
from swarmbus.kit.runtime.host.overlay_support import missing_overlay_requirement
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.hosts.netns import unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.nodes.swarm import run_swarmctl
from tests.support.third_party import docker_engine, rootfs
from tests.support.third_party.docker_engine import IMAGE, IptablesEngine
from tests.support.waiting import wait_until

REASON = docker_engine.missing() or unavailable_reason() or missing_overlay_requirement() or rootfs.missing()
pytestmark = [
    pytest.mark.docker,
    pytest.mark.netns,
    pytest.mark.timeout(600),
    pytest.mark.skipif(REASON != "", reason=REASON),
]
PEER, OUTSIDE, PORT = 1, 2, 2525


class Inbox:
    """Collects the names that tasks send to a host."""

    def __init__(self, hosts: EngineHosts, number: int, cleanup: ExitStack) -> None:
        self.address, self._names = hosts.cables.address(number), set[str]()

        def listen() -> None:
            self._server = cleanup.enter_context(socket.create_server((self.address, PORT), backlog=4096))

        in_network(hosts.cables.namespace(number), listen)
        self._server.setblocking(False)

    def read(self) -> set[str]:
        with suppress(BlockingIOError):
            while True:
                with self._server.accept()[0] as connection:
                    self._names.update(connection.recv(99).decode().split())
        return self._names


def test_rehearsal_blocks_connections_from_first_instruction_until_resumed(tmp_path: Path) -> None:
    hosts = EngineHosts(tmp_path, 2, spare_hosts=1)
    hosts.engines[0] = IptablesEngine(hosts.engines[0].directory)
    with hosts, ExitStack() as cleanup:
        node, peer, outside = hosts.nodes[0], Inbox(hosts, PEER, cleanup), Inbox(hosts, OUTSIDE, cleanup)
        with node.client() as client:
            client.clusters.update("default", with_all_paused)
        for driver in ("overlay", "bridge"):
            node.swarmctl("network", "create", "--driver", driver, f"own-{driver}")
        image, native = str(rootfs.make_rootfs(tmp_path / "image")), ("--driver", "process")
        kinds = {
            "native": (*native, "--"),
            "attached": (*native, "--network", "own-overlay", "--"),
            "oci": ("--driver", "oci", "--image", image, "--"),
            "container": (IMAGE,),
            "overlaid": ("--network", "own-overlay", IMAGE),
            "bridged": ("--network", "own-bridge", IMAGE),
            "unblockable": ("--driver-opt", "network=host", IMAGE),
        }
        for name, options in kinds.items():
            program = "busybox nc" if options[:2] == native else "nc"
            send = "; ".join(f"echo {name} | {program} -w 1 {each.address} {PORT}" for each in (outside, peer))
            common = ("--detach", "--name", name, "--constraint", "node.hostname==n1", "--stop-grace-period", "0s")
            node.swarmctl("service", "create", *common, *options, "sh", "-c", f"while :; do {send}; sleep 0.2; done")
        cleanup.callback(node.swarmctl, "service", "rm", *kinds)

        wait_until(
            lambda: peer.read() == kinds.keys() - {"unblockable"}, lambda: node.swarmctl("why") + str(peer.read()), 90
        )
        wait_until(lambda: "--resume connections" in node.swarmctl("why", "unblockable"), lambda: node.swarmctl("why"))
        node.kill_process("agent")
        hook = f"echo hook | busybox nc -w 1 {outside.address} {PORT} || echo rejected"
        wait_until(
            lambda: (
                "rejected" in run_swarmctl("-s", node.control_socket, "exec", "native", "--", "sh", "-c", hook).stdout
            ),
            "the new agent runs a command",
        )
        assert not outside.read()

        node.swarmctl("cluster", "update", "--resume", "connections")
        # nc exits only when its connection is closed, so both hosts must keep reading.
        wait_until(lambda: peer.read() == outside.read() == kinds.keys(), lambda: str(outside.read()), 90)
