"""The demo: starts four nodes and a service, sends requests through every gateway, and then kills the leader."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path

from swarmbus.agent.taskd.processes import become_subreaper, find_descendant_pids
from swarmbus.cli.demo import nodes
from swarmbus.cli.demo.load import LoadGenerator
from swarmbus.client.blocking import BlockingClient
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.liveness import is_leader_node
from swarmbus.kit.model.spec_edits import replace_labels
from swarmbus.kit.model.specs import ServiceSpec

ADDRESSES = ("127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.0.4")
STACK = Path(__file__).parents[3] / "examples" / "web.yaml"
LOAD_BEFORE = 200
LOAD_AFTER = 400
WAIT_S = 120.0
EXIT_S = 10.0
SERVICE = "web_web"


def main() -> int:
    directory = Path(tempfile.mkdtemp(prefix="swarmbus-demo-"))
    # Adopt processes that outlive their node, so that the cleanup can find exactly the demo's processes among this
    # process's descendants.
    become_subreaper()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    demo = Demo(directory)
    try:
        demo.run()
    except (nodes.DemoFailed, SwarmError) as error:
        print_line(f"\nThe demo failed: {error}\nLogs are kept in {directory}")
        demo.clean_up()
        return 1
    except BaseException:
        demo.clean_up()
        shutil.rmtree(directory, ignore_errors=True)
        raise
    left = demo.clean_up()
    shutil.rmtree(directory, ignore_errors=True)
    print_line(f"  killed processes that didn't stop: {left}" if left else "  all processes have stopped")
    return 1 if left or demo.failed_requests else 0


class Demo:
    def __init__(self, directory: Path) -> None:
        port = nodes.find_free_port_range(ADDRESSES)
        self.nodes = [
            nodes.DemoNode(f"n{number}", directory, address, port) for number, address in enumerate(ADDRESSES, 1)
        ]
        self.published = nodes.free_single_port(ADDRESSES, 8080)
        self.failed_requests = 0
        self._directory = directory

    def run(self) -> None:
        self._start_nodes()
        self._deploy_stack()
        load = LoadGenerator(ADDRESSES, self.published)
        load.start()
        wait_until(lambda: load.count_successful_requests() >= LOAD_BEFORE, "the first responses")
        killed, gap_s = self._kill_leader(load)
        baseline = load.count_successful_requests()
        wait_until(lambda: load.count_successful_requests() >= baseline + LOAD_AFTER, "responses after the failover")
        load.stop()
        self._restart_node(killed)
        self._print_results(load, killed, gap_s)
        self._remove_service()

    def clean_up(self) -> list[int]:
        """Stop every node, then kill the processes that are left and return their PIDs."""
        stoppers = [threading.Thread(target=node.stop, name=f"stop {node.name}") for node in self.nodes]
        for stopper in stoppers:
            stopper.start()
        for stopper in stoppers:
            stopper.join()
        deadline, tick = nodes.CLOCK.monotonic() + EXIT_S, threading.Event()
        while (left := find_descendant_pids(os.getpid())) and nodes.CLOCK.monotonic() < deadline:
            tick.wait(0.05)
        nodes.signal_processes(left, signal.SIGKILL)
        return left

    def _start_nodes(self) -> None:
        print_line("Starting four nodes on this host, each with its own processes")
        first, *others = self.nodes
        first.start()
        first.wait_ready()
        print_line(f"  {first.name} {first.address:<10} created the cluster, ready after {first.ready_s:.2f} s")
        with BlockingClient(first.control_socket) as client:
            tokens = client.clusters.get().root_ca.join_tokens
        for node in others:
            token = tokens.worker if node is others[-1] else tokens.manager
            node.start("--join-addr", first.remote_api, token=token)
        for node in others:
            node.wait_ready()
            role = "worker" if node is others[-1] else "manager"
            print_line(f"  {node.name} {node.address:<10} joined as {role}, ready after {node.ready_s:.2f} s")

    def _deploy_stack(self) -> None:
        print_line(f"\nDeploying {STACK.name}: three tasks behind port {self.published} of every node")
        stack = self._directory / STACK.name
        stack.write_text(STACK.read_text().replace("8080:", f"{self.published}:"))
        command = (sys.executable, "-P", "-m", "swarmbus.cli.swarmctl", "-s", self.nodes[0].control_socket)
        done = subprocess.run(
            [*command, "stack", "deploy", "-c", str(stack), "web"],
            env=nodes.env_without_swarmbus_vars(),
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode != 0:
            raise nodes.DemoFailed(f"swarmctl stack deploy: {done.stderr.strip() or done.stdout.strip()}")
        with BlockingClient(self.nodes[0].control_socket) as client:
            progress = client.services.wait(SERVICE, timeout_s=WAIT_S)
        print_line(f"  {progress.done} of {progress.desired} tasks are running")

    def _kill_leader(self, load: LoadGenerator) -> tuple[nodes.DemoNode, float]:
        leader = self._wait_for_leader()
        survivor = next(node for node in self.nodes[:3] if node is not leader)
        print_line(f"\nKilling the leader, {leader.name}, with all its processes and tasks, while requests run")
        load.pause_requests_to(leader.address)
        with BlockingClient(survivor.control_socket) as client:
            leader.kill()
            started_at = nodes.CLOCK.monotonic()
            client.services.update(SERVICE, _add_demo_label)
            gap_s = nodes.CLOCK.monotonic() - started_at
            print_line(f"  the next write through {survivor.name} was acknowledged after {gap_s:.2f} s")
            client.services.wait(SERVICE, timeout_s=WAIT_S)
        return leader, gap_s

    def _restart_node(self, node: nodes.DemoNode) -> None:
        node.start()
        node.wait_ready()
        print_line(f"  {node.name} rejoined with the same identity, ready after {node.ready_s:.2f} s")

    def _print_results(self, load: LoadGenerator, killed: nodes.DemoNode, gap_s: float) -> None:
        responses = load.count_successful_requests()
        self.failed_requests = sum(tally.failed for tally in load.tallies.values())
        print_line("\nResults\n")
        print_line(f"  {'gateway':<12} {'answered':>9} {'failed':>7} {'slowest':>9}")
        for node in self.nodes:
            tally = load.tallies[node.address]
            note = "  (killed)" if node is killed else ""
            print_line(f"  {node.name:<12} {tally.succeeded:>9} {tally.failed:>7} {tally.slowest_s:>7.2f} s{note}")
            for reason, count in tally.reasons.items():
                print_line(f"  {'':<12} {count} × {reason}")
        print_line(
            f"\n  {responses} requests succeeded, {self.failed_requests} failed; {gap_s:.2f} s without a leader\n"
        )

    def _remove_service(self) -> None:
        with BlockingClient(self._wait_for_leader().control_socket) as client:
            client.services.remove(SERVICE)
            wait_until(lambda: not client.tasks.list(), "the tasks to be removed")
        print_line("Service removed, stopping the nodes")

    def _wait_for_leader(self) -> nodes.DemoNode:
        found: list[nodes.DemoNode] = []

        def find_leader() -> bool:
            for node in self.nodes[:3]:
                if node.running:
                    found.extend(self._query_leader_from_node(node))
                if found:
                    return True
            return False

        wait_until(find_leader, "a leader")
        return found[0]

    def _query_leader_from_node(self, observer: nodes.DemoNode) -> list[nodes.DemoNode]:
        try:
            with BlockingClient(observer.control_socket) as client:
                leaders = {node.description.hostname for node in client.nodes.list() if is_leader_node(node)}
        except SwarmError:
            return []
        return [node for node in self.nodes if node.name in leaders]


def _add_demo_label(spec: ServiceSpec) -> ServiceSpec:
    labels = {**spec.annotations.labels, "demo.written": "while the leader was gone"}
    return replace_labels(spec, labels)


def wait_until(condition: Callable[[], object], description: str) -> None:
    """Wait for a condition. Raises DemoFailed after two minutes."""
    end = nodes.CLOCK.monotonic() + WAIT_S
    tick = threading.Event()
    while not condition():
        if nodes.CLOCK.monotonic() > end:
            raise nodes.DemoFailed(f"timed out after {WAIT_S:g} s waiting for {description}")
        tick.wait(0.05)


def print_line(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
