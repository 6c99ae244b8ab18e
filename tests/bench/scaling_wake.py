"""Measures how long a request waits for a service that is scaled to zero, compared with the program's own startup.

Usage: ``python -m tests.bench.scaling_wake``. The service runs on one real node.
"""

from __future__ import annotations

import json
import socket
import statistics
import subprocess
import tempfile
import time
import urllib.request
from functools import partial
from itertools import pairwise
from pathlib import Path

from swarmbus.client.blocking import BlockingClient
from tests.support.hosts.ports import free_port
from tests.support.inputs.source_apps import write_files
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.waiting import wait_until

WAKE_SERVER = """
import os, socket, time
started_at = time.time()
time.sleep(float(os.environ["START_S"]))
server = socket.create_server(("", int(os.environ["PORT"])))
times = f"{started_at} {time.time()}"
while True:
    with server.accept()[0] as client:
        if client.recv(4096):
            client.sendall(f"HTTP/1.0 200 OK\\r\\nContent-Length: {len(times)}\\r\\n\\r\\n{times}".encode())
"""
WAKE_CASES = {
    # The name, the seconds until the server listens, the number of uploaded files, and whether there is a health check.
    "process": (0, 0, False),
    "checked": (0, 0, True),
    "source-500": (0, 500, False),
    "checked-slow": (2, 0, True),
}
WAKE_ROUNDS = 5
WAKE_PYTHON = ("/usr/bin/python3", "-IS", "-c", WAKE_SERVER)


def deploy_sleeping_service(node: SwarmNode, directory: Path, name: str) -> int:
    """Deploy one of ``WAKE_CASES`` as a stack, and return its port."""
    (start_s, files, has_check), port = WAKE_CASES[name], free_port()
    service = {
        "x-driver": "process",
        "command": WAKE_PYTHON,
        "environment": {"START_S": str(start_s)},
        "ports": [f"{port}:80"],
        "deploy": {"x-autoscale": {"min": 0, "max": 1, "scale_down_delay": "2s"}},
        **({"build": "."} if files else {}),
        **({"healthcheck": {"test": ["TCP", "80"]}} if has_check else {}),
    }
    sources = {f"data{number // 20}/{number}.txt": f"{number}\n" * 1000 for number in range(files)}
    write_files(directory, {**sources, "stack.yaml": json.dumps({"services": {"web": service}})})
    node.swarmctl("stack", "deploy", "-c", str(directory / "stack.yaml"), name)
    return port


def are_all_asleep(client: BlockingClient) -> bool:
    return all(task.status.state.terminal for case in WAKE_CASES for task in client.services.tasks(f"{case}_web"))


def time_wake(node: SwarmNode, service: str, port: int) -> list[float]:
    """Wake a service, and return the milliseconds of each part of the response time."""
    with node.client() as client:
        sent_at = time.time()
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/") as response:
            started_at, listening_at = map(float, response.read().split())
        done_at = time.time()
        task = max(client.services.tasks(service), key=lambda task: task.meta.created_at)
    worker = node.state_dir / "worker"
    prepared_at = (worker / "process" / task.id / "prepared.json").stat().st_mtime
    spawned_at = json.loads((worker / "tasks" / task.id / "pid.json").read_text())["started_at"]
    times = (sent_at, task.meta.created_at, prepared_at, spawned_at, started_at, listening_at, done_at)
    return [1000 * (later - earlier) for earlier, later in pairwise(times)]


def time_own_startup(start_s: float) -> float:
    """Start the server without swarmbus, and return the milliseconds until it listens."""
    port, started_at = free_port(), time.time()
    with subprocess.Popen(WAKE_PYTHON, env={"START_S": str(start_s), "PORT": str(port)}) as server:
        try:
            wait_until(partial(is_listening, port), "the server listens")
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/") as response:
                return 1000 * (float(response.read().split()[1]) - started_at)
        finally:
            server.kill()


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def main() -> None:
    with tempfile.TemporaryDirectory() as name, Swarm(Path(name)) as swarm:
        Path(name).chmod(0o711)
        node = swarm.start("n1", "--log-level", "info")
        ports = {case: deploy_sleeping_service(node, Path(name, case), case) for case in WAKE_CASES}
        rounds, alone = [], []
        for _ in range(WAKE_ROUNDS):
            with node.client() as client:
                wait_until(partial(are_all_asleep, client), "all services are asleep")
            time.sleep(2.0)  # Let the node copy the applications' files for their next tasks.
            rounds.append({case: time_wake(node, f"{case}_web", port) for case, port in ports.items()})
            alone.append({start_s: time_own_startup(start_s) for start_s in {each[0] for each in WAKE_CASES.values()}})
    print("Median ms. Target: at most 150 added to the program's own startup.")
    print(
        f"{'':14} alone  added  total = leader + assign, prepare + confirm, spawn + launch + program + until the response"
    )
    for case, (start_s, _, _) in WAKE_CASES.items():
        runs = [each[case] for each in rounds]
        own, total = statistics.median(each[start_s] for each in alone), statistics.median(map(sum, runs))
        parts = " + ".join(f"{statistics.median(part):.0f}" for part in zip(*runs, strict=True))
        print(f"{case:14} {own:5.0f} {total - own:6.0f} {total:6.0f} = {parts}   (best {min(map(sum, runs)):.0f})")


if __name__ == "__main__":
    main()
