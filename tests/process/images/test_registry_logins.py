"""Tests that nodes with separate engines pull private images with the logins that the cluster or a node has."""

from __future__ import annotations

import base64
import json
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from swarmbus.kit.model.security.stored_logins import RegistryLogin
from tests.support.fakes.registry import PASSWORD, USER, Registry, credentials, one_registry
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, clean_environment, run_swarmctl
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party.docker_engine import DockerEngine, docker_engine, missing
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.ci,
    pytest.mark.docker,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(missing()), reason=missing() or "an engine can be started"),
]


class Cluster(NamedTuple):
    manager: SwarmNode
    worker_engine: DockerEngine
    worker_config: Path
    """The worker's Docker configuration directory, which is also on its PATH."""

    def run(self, *arguments: str, text: str = "") -> subprocess.CompletedProcess[str]:
        command = [*SWARMCTL, "-s", self.manager.control_socket, *arguments]
        return subprocess.run(
            command,
            input=text,
            env=clean_environment(),
            capture_output=True,
            text=True,
            check=False,
            timeout=scaled(90),
        )

    def log_in(self, address: str, password: str, *flags: str) -> subprocess.CompletedProcess[str]:
        return self.run("registry", "login", "-u", USER, "--password-stdin", *flags, address, text=f"{password}\n")

    def store_login(self, address: str, password: str) -> None:
        """Log in without the cost of a process."""
        with self.manager.client() as client:
            assert not client.registries.login(address, USER, password).problem

    def list_logins(self) -> dict[str, RegistryLogin]:
        with self.manager.client() as client:
            return {each.registry: each for each in client.registries.list()}

    def create_on_worker(self, name: str, image: str, *flags: str) -> None:
        placement = ("--constraint", "node.hostname==w", "--restart-delay", "1s")
        self.manager.swarmctl("service", "create", "-d", "--name", name, *placement, *flags, image)

    def wait_for_failed_pull(self, name: str) -> None:
        wait_until(lambda: "cannot pull" in self.manager.swarmctl("service", "ps", "--no-trunc", name), "a pull fails")

    def wait_for_version(self, version: str) -> None:
        wait_until(lambda: self.worker_engine.cli("ps", "-q", "-f", f"label=version={version}"), f"{version} runs")


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    configs = [tmp_path_factory.mktemp(name) for name in ("manager-config", "worker-config")]
    with (
        docker_engine() as near,
        docker_engine() as far,
        Swarm(tmp_path_factory.mktemp("logins"), timers=SHORT_CRASH_WATCH) as swarm,
    ):
        manager = swarm.node("m", "--engine-addr", f"unix://{near.socket}")
        manager.environment["DOCKER_CONFIG"] = str(configs[0])
        manager.start()
        worker = swarm.joining("w", "--engine-addr", f"unix://{far.socket}")
        worker.environment |= {"DOCKER_CONFIG": str(configs[1]), "PATH": f"{configs[1]}:{os.environ['PATH']}"}
        worker.start()
        wait_until(lambda: manager.swarmctl("node", "ls").count("docker") == 2, "both nodes have an engine")
        yield Cluster(manager, far, configs[1])


@pytest.fixture
def cluster(nodes: Cluster) -> Iterator[Cluster]:
    yield nodes
    with nodes.manager.client() as client:
        for service in client.services.list():
            client.services.remove(service.id)
        for login in client.registries.list():
            client.registries.logout(login.registry, stack=login.stack)
    (nodes.worker_config / "config.json").unlink(missing_ok=True)
    wait_until(lambda: not nodes.worker_engine.cli("ps", "-q"), "the test's containers are removed")


@pytest.fixture
def registry() -> Iterator[Registry]:
    with one_registry(uses_tokens=True) as running:
        yield running


def test_unchecked_login_replaces_stored_one_only_with_force(cluster: Cluster) -> None:
    with one_registry() as registry:
        cluster.store_login(registry.address, PASSWORD)
    stored = cluster.list_logins()
    unchecked = cluster.log_in(registry.address, "typo")
    assert (unchecked.returncode, "--force" in unchecked.stderr) == (1, True)
    assert cluster.list_logins() == stored
    assert "unchecked" in cluster.log_in(registry.address, "typo", "--force").stdout


@pytest.mark.parametrize("uses_tokens", [False, True])
def test_login_is_stored_only_if_registry_accepts_it(cluster: Cluster, uses_tokens: bool) -> None:
    with one_registry(uses_tokens=uses_tokens) as registry:
        rejected = cluster.log_in(registry.address, "wrong")
        assert (rejected.returncode, rejected.stdout) == (1, "")
        assert "rejected the login" in rejected.stderr
        assert not cluster.list_logins()
        accepted = cluster.log_in(f"http://{registry.address}/v2/", PASSWORD)
        assert (accepted.returncode, accepted.stderr) == (0, "")
        assert cluster.log_in(registry.address, "wrong").returncode == 1
        with cluster.manager.client() as client:
            assert client.images.resolve(registry.image).digest


def test_login_is_stored_with_warning_when_registry_is_unreachable(cluster: Cluster) -> None:
    address = f"127.0.0.1:{free_port()}"
    done = cluster.log_in(address, PASSWORD)
    assert done.returncode == 0
    assert "warning: cannot check the login" in done.stderr
    assert address in cluster.manager.swarmctl("registry", "ls")


def test_renewed_login_reaches_service_that_is_failing_to_pull(cluster: Cluster, registry: Registry) -> None:
    cluster.store_login(registry.address, PASSWORD)
    registry.expire()
    cluster.create_on_worker("renewed", registry.push_server("shop/web:1", "renewed"))
    cluster.wait_for_failed_pull("renewed")
    why = ("-s", cluster.manager.control_socket, "why", "renewed")
    wait_until(lambda: f"swarmctl registry login {registry.address}" in run_swarmctl(*why).stdout, "why")
    cluster.store_login(registry.address, password := registry.issue_password())
    cluster.wait_for_version("renewed")
    output = cluster.manager.swarmctl("service", "inspect", "renewed") + "\n".join(cluster.manager.lines)
    assert password not in output


def test_stack_login_serves_only_its_stack(cluster: Cluster, registry: Registry, tmp_path: Path) -> None:
    cluster.log_in(registry.address, PASSWORD, "--stack", "shop").check_returncode()
    service = {"image": registry.push_server("shop/web:1", "shop")}
    service |= {"deploy": {"placement": {"constraints": ["node.hostname==w"]}}}  # type: ignore[dict-item]
    (tmp_path / "stack.yaml").write_text(json.dumps({"services": {"web": service}}))
    deployed = cluster.run("stack", "deploy", "--prune", "-c", str(tmp_path / "stack.yaml"), "shop")
    assert deployed.returncode == 0, deployed.stderr
    assert "@sha256:" in cluster.manager.swarmctl("service", "inspect", "shop_web")
    registry.received.clear()
    other = registry.push_server("shop/other:1", "other")
    cluster.create_on_worker("blog_web", other, "--label", "com.docker.stack.namespace=blog")
    cluster.wait_for_failed_pull("blog_web")
    assert not registry.received
    cluster.manager.swarmctl("stack", "rm", "shop")
    assert "shop" in cluster.manager.swarmctl("registry", "ls")


def test_only_admin_reaches_registry_whose_name_resolves_to_loopback(
    cluster: Cluster, registry: Registry, tmp_path: Path
) -> None:
    aliases = re.findall(r"(?m)^127\.0\.0\.1\s+(?!localhost\s)([a-z][\w.-]*)", Path("/etc/hosts").read_text())
    if not aliases:
        pytest.skip("/etc/hosts has no other name for 127.0.0.1")
    image = registry.push_server("shop/web:1", "alias").replace("127.0.0.1", aliases[0])
    credential = str(tmp_path / "credential")
    cluster.manager.swarmctl("user", "create", "ci", "--role", "operator", "--output", credential)
    command = [*SWARMCTL, "-s", credential, "service", "create", "-d", "--name", "theirs", image]
    created = subprocess.run(command, env=clean_environment(), capture_output=True, text=True, check=True)
    assert "resolves to a loopback" in created.stderr
    cluster.wait_for_failed_pull("theirs")
    assert not registry.rejected
    cluster.create_on_worker("own", image)
    wait_until(lambda: registry.rejected, "the admin's request arrives")


def test_each_login_is_tried_after_rejected_one(cluster: Cluster, registry: Registry) -> None:
    with cluster.manager.client() as client:
        client.registries.store(registry.address, credentials("stack"), stack="shop")
        client.registries.store(registry.address, credentials("cluster"))
    helper = cluster.worker_config / "docker-credential-test"
    helper.write_text(f"""#!/bin/sh\necho '{{"Username": "{USER}", "Secret": "{PASSWORD}"}}'\n""")
    helper.chmod(0o755)
    (cluster.worker_config / "config.json").write_text(json.dumps({"credHelpers": {registry.address: "test"}}))
    flags = ("--no-resolve-image", "--label", "com.docker.stack.namespace=shop")
    cluster.create_on_worker("shop_web", registry.push_server("shop/web:1", "helper"), *flags)
    cluster.wait_for_version("helper")
    assert [password for _, password in dict.fromkeys(registry.received)] == ["stack", "cluster", PASSWORD]


def test_login_in_node_configuration_is_read_for_each_pull(cluster: Cluster, registry: Registry) -> None:
    def write_login(password: str) -> None:
        entry = {"auth": base64.b64encode(f"{USER}:{password}".encode()).decode()}
        (cluster.worker_config / "config.json").write_text(json.dumps({"auths": {registry.address: entry}}))

    write_login("expired")
    cluster.create_on_worker("node", registry.push_server("shop/web:1", "node"))
    cluster.wait_for_failed_pull("node")
    write_login(PASSWORD)
    cluster.wait_for_version("node")


def test_expired_login_does_not_block_public_image(cluster: Cluster, registry: Registry) -> None:
    cluster.store_login(registry.address, PASSWORD)
    registry.expire()
    registry.is_public = True
    cluster.create_on_worker("public", registry.push_server("shop/web:1", "public"))
    cluster.wait_for_version("public")
    assert "@sha256:" in cluster.manager.swarmctl("service", "inspect", "public")
