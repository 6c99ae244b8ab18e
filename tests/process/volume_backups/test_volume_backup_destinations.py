"""Backs volumes up to the test's own SFTP and S3 servers on loopback, and restores them."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import boto3
import pytest
from moto.server import ThreadedMotoServer

from tests.support.hosts.ports import free_port
from tests.support.hosts.ssh_machine import MISSING, SshMachine
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party.docker_engine import IMAGE, docker_engine, missing
from tests.support.third_party.servers import fetch_text, running
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.ci,
    pytest.mark.timeout(900),
    pytest.mark.skipif(shutil.which("restic") is None, reason="restic is not installed"),
]
KEY_ID, KEY = "shop", "not-to-be-seen"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwarmNode]:
    """A node with a service that has data."""
    with Swarm(tmp_path_factory.mktemp("swarm"), timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.start("n1")
        mount = ("--mount", "type=volume,source=data,target=/data", "--driver", "process")
        script = 'echo order > "$SWARMBUS_VOLUME_DATA/orders"; exec sleep 100000'
        node.swarmctl("service", "create", "--name", "db", *mount, "--", "sh", "-c", script)
        wait_until((node.state_dir / "worker/volumes/data/orders").exists, "the volume has data")
        wait_until(lambda: "yes" in node.swarmctl("volume", "ls"), "the volume is pinned")
        yield node


def run_volume_command(node: SwarmNode, *arguments: str) -> str:
    done = run_swarmctl("-s", node.control_socket, "volume", *arguments, timeout_s=120.0)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def secret(node: SwarmNode, name: str, value: str, directory: Path) -> None:
    file = directory / name
    file.write_text(value)
    node.swarmctl("secret", "create", name, str(file))


def back_up_and_restore(node: SwarmNode, name: str, *arguments: str) -> None:
    """Back up the volume and restore it under another name, checking that no secret is printed."""
    output = run_volume_command(node, "backup", "data", *arguments)
    assert "backed up" in output
    run_volume_command(node, "restore", "data", "--as", name, "--verify")
    assert (node.state_dir / "worker/volumes" / name / "orders").read_text() == "order\n"
    inspected = (
        node.swarmctl("service", "inspect", "backup-data"),
        node.swarmctl("service", "ps", "--no-trunc", "backup-data"),
        node.swarmctl("logs", "backup-data"),
    )
    assert KEY not in output + "".join(inspected)


@pytest.mark.skipif(bool(MISSING), reason=MISSING)
def test_volume_is_backed_up_and_restored_over_sftp(node: SwarmNode, tmp_path: Path) -> None:
    with SshMachine(tmp_path / "nas", "nas") as nas:
        secret(node, "nas-key", (nas.directory / "user").read_text(), tmp_path)
        location = f"sftp://root@127.0.0.1:{nas.port}{tmp_path}/backups"
        back_up_and_restore(node, "from-sftp", "--to", location, "--secret", "SSH_KEY=nas-key")
        assert (tmp_path / "backups" / "data" / "config").exists()
        node.swarmctl("service", "rm", "backup-data")
        run_volume_command(
            node, "restore", "node/data", "--as", "from-file", "--from", location, "--secret", "SSH_KEY=nas-key"
        )
        assert (node.state_dir / "worker/volumes/from-file/orders").read_text() == "order\n"


@contextmanager
def moto(_directory: Path) -> Iterator[str]:
    """Run a mock S3 server and yield its address."""
    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    try:
        yield "http://{}:{}".format(*server.get_host_and_port())
    finally:
        server.stop()


@contextmanager
def minio(directory: Path) -> Iterator[str]:
    """Run the real MinIO, which verifies signatures, and yield its address."""
    address, console = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    environment = {"MINIO_ROOT_USER": KEY_ID, "MINIO_ROOT_PASSWORD": KEY}
    command = (
        "minio",
        "server",
        "--quiet",
        "--address",
        address,
        "--console-address",
        console,
        str(directory / "objects"),
    )
    with running(directory, *command, **environment):
        wait_until(lambda: fetch_text(f"http://{address}/minio/health/live") is not None, "MinIO responds")
        yield f"http://{address}"


@pytest.mark.parametrize("server", [pytest.param(moto, marks=pytest.mark.slow), minio])
def test_volume_is_backed_up_and_restored_with_s3(
    node: SwarmNode, tmp_path: Path, server: Callable[[Path], AbstractContextManager[str]]
) -> None:
    name = server.__name__
    with server(tmp_path) as address:
        keys = {"aws_access_key_id": KEY_ID, "aws_secret_access_key": KEY}
        store = boto3.client("s3", endpoint_url=address, region_name="us-east-1", **keys)
        store.create_bucket(Bucket="shop")
        secret(node, f"{name}-id", KEY_ID, tmp_path)
        secret(node, f"{name}-key", KEY, tmp_path)
        given = ("--secret", f"AWS_ACCESS_KEY_ID={name}-id", "--secret", f"AWS_SECRET_ACCESS_KEY={name}-key")
        back_up_and_restore(node, f"from-{name}", "--to", f"s3:{address}/shop/night", *given)
        assert store.head_object(Bucket="shop", Key="night/data/config")


def test_stack_deploy_creates_volume_backup_jobs(node: SwarmNode, tmp_path: Path) -> None:
    file = tmp_path / "shop.yaml"
    file.write_text(f"""
services:
  db: {{x-driver: process, command: [sleep, "100000"], volumes: ["data:/data"]}}
volumes:
  data: {{x-backup: {{to: "n1:{tmp_path}/backups", schedule: "0 4 * * *", keep: 3d}}}}
""")
    deploy, plan = (("stack", verb, "-c", str(file), "shop") for verb in ("deploy", "plan"))
    backed_up = f"backs up shop_data to n1:{tmp_path}/backups, 0 4 * * *"
    planned = node.swarmctl(*plan)
    assert f": {backed_up}" in planned
    will = {tuple(line.split()[2:4]) for line in planned.replace(":", " ").splitlines() if line.startswith("+ create")}
    done = run_swarmctl("-s", node.control_socket, *deploy, timeout_s=120.0)
    assert "shop_data is backed up by backup-shop-data" in done.stderr, done.stderr
    services = {("service", name) for name in node.swarmctl("service", "ls", "--format", "{{.Name}}").split()}
    services |= {("secret", name) for name in node.swarmctl("secret", "ls", "--format", "{{.Name}}").split()}
    assert will <= services, "the deployment must create the planned services"
    [job] = (each for each in node.swarmctl("service", "ls", "--format", "{{.Name}}").split() if "shop-data" in each)
    swarm = node.swarmctl("service", "inspect", job, "--format", "{{.spec_version}}")
    assert run_swarmctl("-s", node.control_socket, *deploy, timeout_s=120.0).returncode == 0
    assert node.swarmctl("service", "inspect", job, "--format", "{{.spec_version}}") == swarm, (
        "nothing may have changed"
    )
    assert "nothing to do" in node.swarmctl(*plan)
    assert f"= leave service {job}: {backed_up}" in node.swarmctl(*plan)
    file.write_text(file.read_text().replace("0 4", "0 5"))
    assert f"~ update service {job}: " in node.swarmctl(*plan)
    assert "; schedule: 0 4 * * * (UTC) -> 0 5 * * * (UTC)" in node.swarmctl(*plan)
    assert "backed up" in run_volume_command(node, "backup", "shop_data")


@pytest.mark.docker
@pytest.mark.skipif(bool(missing()), reason=missing() or "an engine can be started")
def test_docker_volume_is_backed_up_tested_and_restored(tmp_path: Path) -> None:
    with docker_engine() as engine, Swarm(tmp_path / "swarm") as swarm:
        node = swarm.start("n1", "--engine-addr", f"unix://{engine.socket}")
        wait_until(lambda: "docker" in node.swarmctl("node", "ls"), "the node has an engine")
        mount = ("--mount", "type=volume,source=data,target=/data")
        script = "grep -c order /data/orders; echo order >> /data/orders; exec sleep 100000"
        node.swarmctl("service", "create", "--name", "db", *mount, IMAGE, "sh", "-c", script)
        wait_until(lambda: "yes" in node.swarmctl("volume", "ls"), "the service's volume is pinned")
        hooks = ("--before", "echo dumped > /data/dump", "--after", "rm /data/dump")
        assert "backed up" in run_volume_command(node, "backup", "data", "--to", f"n1:{tmp_path}/backups", *hooks)
        output = run_volume_command(
            node, "test-restore", "data", "--check", "grep dumped /data/dump && test $(grep -c order /data/orders) = 2"
        )
        assert "the check passed" in output
        run_volume_command(node, "restore", "data", "--as", "data-2")
        assert sorted(engine.cli("volume", "ls", "--quiet").split()) == ["data", "data-2"]
        location = Path(engine.cli("volume", "inspect", "--format", "{{.Mountpoint}}", "data-2").strip())
        assert (location / "orders").read_text() == "order\n"
        assert (location / "dump").read_text() == "dumped\n"
