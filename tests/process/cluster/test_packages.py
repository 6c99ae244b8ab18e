"""Each of the seven required packages does its job in the processes of a real cluster."""

from __future__ import annotations

import shutil
import subprocess
import tomllib
from collections import defaultdict

import pytest
from packaging.requirements import Requirement

from tests.support.fakes.scripted_engine import scripted_engine
from tests.support.nodes import call_recorder
from tests.support.nodes.swarm import SWARMCTL, Swarm, clean_environment
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until

MANAGER = {"cli.supervisor", "raft", "ca", "dispatcher", "gateway", "agent"}
CALLERS = {
    "pyzmq": {"zmq:Socket.recv:ipc": {*MANAGER, "cli.swarmctl"}, "zmq:Socket.recv:tcp": {"gateway", "agent"}},
    "msgpack": {"msgpack:Packer": {*MANAGER, "cli.swarmctl"}, "msgpack:unpackb": {*MANAGER, "cli.swarmctl"}},
    "pysyncobj": {"pysyncobj:SyncObj._onTick": {"raft"}},
    "cryptography": {"cryptography.x509:CertificateBuilder.sign": {"ca"}},
    "docker": {"docker:APIClient.create_container_from_config": {"agent"}},
    "pydantic-settings": {"pydantic_settings:BaseSettings.__init__": {"cli.supervisor"}},
    "loguru": {"loguru._logger:Logger.log": MANAGER},
}
"""For each package, the functions that do its job and the processes that must call them."""


@pytest.fixture(scope="module")
def callers(tmp_path_factory: pytest.TempPathFactory) -> dict[str, set[str]]:
    """Start a manager, join a worker, create a container, and return the processes that called each function."""
    source = tmp_path_factory.mktemp("source")
    (source / "swarmbus").symlink_to(ROOT / "swarmbus")
    shutil.copy(call_recorder.__file__, source / "sitecustomize.py")
    with scripted_engine(source) as engine, Swarm(source) as swarm:
        options = ("--engine-addr", f"unix://{engine.socket_path}")
        manager = swarm.node("manager", *options)
        manager.source = source
        manager.start()
        worker = swarm.joining("worker", *options)
        worker.source = source
        worker.start()
        create = ("service", "create", "--detach", "--name", "web", "--driver", "docker", "--restart-condition", "none")
        subprocess.run(
            [*SWARMCTL, "-s", manager.control_socket, *create, "--driver-opt", "network=none", "web:1"],
            env={**clean_environment(), "PYTHONPATH": str(source)},
            check=True,
            timeout=scaled(30),
        )
        wait_until(lambda: engine.created, "the engine receives a request to create a container")
        wait_until(lambda: " docker:" in (source / "calls").read_text(), "the agent receives the response")
    found = defaultdict(set)
    for process, call in map(str.split, (source / "calls").read_text().splitlines()):
        found[call].add(process)
    return found


@pytest.mark.parametrize("package", CALLERS)
def test_every_required_python_package_is_declared_as_dependency_and_used_at_run_time(
    package: str, callers: dict[str, set[str]]
) -> None:
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert package in {Requirement(each).name for each in dependencies}
    for call, processes in CALLERS[package].items():
        assert processes - callers[call] == set(), f"these processes never called {call}"
