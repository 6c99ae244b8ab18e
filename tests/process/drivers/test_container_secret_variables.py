"""Tests secrets in the variables of containers, and the Docker volumes of a retained service, on a real node."""

from __future__ import annotations

import hashlib
import json
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.nodes.swarm import Swarm, SwarmNode, clean_environment
from tests.support.third_party import rootfs
from tests.support.third_party.docker_engine import IMAGE, DockerEngine, docker_engine, missing
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.docker, pytest.mark.timeout(240)]
TEMPLATE = 'pg://shop:{{secret "pw"}}@db'
HASH = 'printf %s "$URL" | sha256sum | cut -c-64'
FOREVER = "exec sleep 1000000"


class Host(NamedTuple):
    node: SwarmNode
    engine: DockerEngine
    socket: Path

    def docker(self, *arguments: str, code: int = 0) -> str:
        """Run Docker's CLI against the cluster's Docker API."""
        command = ["docker", f"--host=unix://{self.socket}", *arguments]
        result = subprocess.run(
            command, capture_output=True, text=True, check=False, env=clean_environment(), timeout=scaled(60)
        )
        assert result.returncode == code, result.stderr
        return result.stdout + result.stderr


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    if reason := missing():
        pytest.skip(f"no Docker engine: {reason}")
    directory = tmp_path_factory.mktemp("host")
    socket = directory / "api.sock"
    with docker_engine() as engine, Swarm(directory) as swarm:
        node = swarm.start("n1", "--engine-addr", f"unix://{engine.socket}", "--listen-http", f"unix://{socket}")
        wait_until(socket.exists, "the node serves the Docker API")
        yield Host(node, engine, socket)


def hash_url(password: str) -> str:
    return hashlib.sha256(f"pg://shop:{password}@db".encode()).hexdigest()


@pytest.mark.parametrize("driver", ["docker", "oci"])
def test_container_gets_secret_variable_that_cluster_never_shows(host: Host, tmp_path: Path, driver: str) -> None:
    if driver == "oci" and (reason := rootfs.missing()):
        pytest.skip(reason)
    node, name, secret, file = host.node, f"{driver}_web", tmp_path / "pw", tmp_path / "stack.json"
    secret.write_text("hunter2-old\n")
    node.swarmctl("secret", "create", f"{driver}-pw", str(secret))
    check = 'test "$$URL" = "pg://shop:$$(cat /run/secrets/pw)@db"'
    service = {
        "x-driver": driver,
        "image": IMAGE if driver == "docker" else str(rootfs.make_rootfs(tmp_path / "image")),
        "entrypoint": ["/bin/sh", "-c", f"{HASH}; {FOREVER}".replace("$", "$$")],
        "environment": {"URL": TEMPLATE},
        "secrets": ["pw"],
        "network_mode": "none",
        "stop_signal": "SIGKILL",
        "healthcheck": {"test": check, "interval": "500ms", "retries": 100},
    }

    def deploy(code: int = 0, **keys: object) -> str:
        secrets = {"pw": {"external": True, "name": f"{driver}-pw"}}
        file.write_text(json.dumps({"services": {"web": {**service, **keys}}, "secrets": secrets}))
        flags = ("--resolve-image", "never", "--stable", "0s", "-c", str(file))
        return node.swarmctl("stack", "deploy", *flags, driver, code=code)

    assert "x-secret-variables: true" in deploy(code=2)
    outputs = [deploy(**{"x-secret-variables": True})]
    assert hash_url("hunter2-old") in node.swarmctl("exec", name, "sh", "-c", HASH)
    assert hash_url("hunter2-old") in node.swarmctl("run", "--process", "web", driver, "sh", "-c", HASH)

    secret.write_text("hunter2-new\n")
    node.swarmctl("secret", "rotate", f"{driver}-pw", str(secret))
    wait_until(lambda: hash_url("hunter2-new") in node.swarmctl("service", "logs", name), "a task has the new secret")
    node.swarmctl("support-bundle", str(tmp_path / "bundle.tar.gz"))
    with tarfile.open(tmp_path / "bundle.tar.gz") as bundle:
        outputs += (each.read().decode(errors="replace") for each in filter(None, map(bundle.extractfile, bundle)))
    outputs += (node.swarmctl(*each, name) for each in (("service", "inspect"), ("service", "ps"), ("history",)))
    outputs += (host.docker("service", "inspect", name), host.docker("service", "ps", "--no-trunc", name))
    assert TEMPLATE in node.swarmctl("service", "inspect", name)
    assert not any("hunter2" in each for each in (*outputs, *node.lines))

    node.swarmctl("stack", "rm", driver)
    containers = node.state_dir / "worker" / "oci"  # A container's root is a mount, which must not outlive the test.
    wait_until(lambda: not any(containers.glob("*")), "every container is removed")


def test_docker_api_removes_neither_retained_service_nor_its_volume(host: Host) -> None:
    host.engine.cli("volume", "create", "kept")
    flags = ("--label", "swarmbus.retained=swarmctl db rm db", "--mount", "type=volume,source=kept,target=/data")
    host.node.swarmctl(
        "service", "create", "-d", "--name", "db", "--replicas", "0", *flags, "--no-resolve-image", IMAGE
    )
    for command in ("service", "rm", "db"), ("volume", "rm", "kept"), ("volume", "prune", "--force"):
        assert "run `swarmctl db rm db`" in host.docker(*command, code=1)
    assert "because it is retained" in host.docker("service", "rollback", "db", code=1)
    assert "kept" in host.engine.cli("volume", "ls", "--quiet").split()
    host.docker("service", "update", "--detach", "--no-resolve-image", "--label-rm", "swarmbus.retained", "db")
    host.docker("service", "rm", "db")
    host.docker("volume", "rm", "kept")
