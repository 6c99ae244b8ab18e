"""Backs up, restores, and recovers plain volumes through the cluster's destination, the test's own MinIO."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

from swarmbus.client.client import Client
from swarmbus.features.recovery.workflows.volume_recovery import list_volume_items, recover_volume
from swarmbus.features.volume_backups.core.data_items import RecoveredItem
from swarmbus.features.volume_backups.workflows.cluster_copies import fetch_cluster_sources
from swarmbus.kit.model.objects import Object
from swarmbus.operations.context import CallbackReporter, Context
from tests.process.volume_backups.test_volume_backup_destinations import run_volume_command, secret
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party.docker_engine import IMAGE, docker_engine, missing
from tests.support.third_party.minio import CREDENTIALS, SECRETS, run_minio
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.docker,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(missing()), reason=missing() or "an engine can be started"),
    pytest.mark.skipif(not all(map(shutil.which, ("minio", "restic"))), reason="minio or restic is not installed"),
]


def create_services(node: SwarmNode) -> None:
    """Start a native process and a container, each of which adds a line to a private file."""
    script = 'umask 077; echo start >> "${SWARMBUS_VOLUME_DATA:-/data}/log"; exec sleep 100000'
    for name, program in (("data", ("--driver", "process", "--")), ("files", ("--stop-signal", "SIGKILL", IMAGE))):
        mount = ("--mount", f"type=volume,source={name},target=/data")
        node.swarmctl("service", "create", "--name", f"{name}-user", *mount, *program, "sh", "-c", script)


async def recover_volumes(node: SwarmNode, objects: Sequence[Object]) -> list[RecoveredItem]:
    """Recover each volume with an interrupted call, a complete call, and a redundant call."""
    async with Client(node.control_socket) as client:
        context, results = Context(client, CallbackReporter(None)), []
        node_id = (await client.nodes.get("n1")).id
        for item in await list_volume_items(context, objects, await fetch_cluster_sources(context), None):
            assert (item.problem, item.required_bytes > 0) == (None, True)
            first = asyncio.create_task(recover_volume(context, item, objects, node_id, is_rehearsal=False))
            while not first.done() and all(x.name != f"restore-{item.name}" for x in await client.services.list()):
                pass
            assert first.cancel(), first.result()
            results.append(await recover_volume(context, item, objects, node_id, is_rehearsal=False))
            assert results[-1].as_of == item.as_of
            assert not (await recover_volume(context, item, objects, node_id, is_rehearsal=False)).as_of
        return results


def test_volumes_are_restored_and_recovered_from_cluster_destination(tmp_path: Path) -> None:
    with (
        docker_engine() as engine,
        run_minio(tmp_path, f"127.0.0.1:{free_port()}") as bucket,
        Swarm(tmp_path / "swarm", timers=SHORT_CRASH_WATCH) as swarm,
    ):
        node = swarm.start("n1", "--engine-addr", f"unix://{engine.socket}")
        wait_until(lambda: "docker" in node.swarmctl("node", "ls"), "the node has an engine")
        create_services(node)
        for name, value in CREDENTIALS.items():
            secret(node, name, value, tmp_path)
        enable = ("backup", "enable", bucket, "--kit", str(tmp_path / "kit"), *SECRETS)
        done = run_swarmctl("-s", node.control_socket, *enable, timeout_s=scaled(120))
        assert done.returncode == 0, done.stderr
        assert "the check passed" in run_volume_command(node, "test-restore", "files", "--check", "test -s /data/log")
        assert "-> 0 3 * * *" in run_volume_command(node, "backup", "data", "--stop")

        # A hook fails if the two jobs overlap.
        hooks = ("--before", "mkdir /tmp-lock", "--after", "rmdir /tmp-lock")
        run_volume_command(node, "backup", "files", "--to", f"n1:{tmp_path}/own", *hooks)
        wait_until(
            lambda: "tmp-lock" in node.swarmctl("service", "inspect", "cluster-backup-files"), "hooks are shared"
        )
        run_volume_command(node, "backup", "-d", "files")
        assert "hook exited" not in run_volume_command(node, "backup", "files", "--to", bucket)
        own, shared = (run_volume_command(node, "backups", "-q", "files", *x) for x in ((), ("--from", "cluster")))
        assert set(own.split()).isdisjoint(shared.split())

        with node.client() as client:
            objects = (*client.services.list(), *(each.volume for each in client.volumes.list_local()))
        node.swarmctl("service", "rm", "data-user", "files-user", "backup-files")
        run_volume_command(node, "backup", "-d", "files")
        for name in ("files", "data"):
            run_volume_command(node, "rm", "--force", "--node", "n1", name)
        wait_until(lambda: "cluster-backup-data" not in node.swarmctl("service", "ls"), "the job is removed")
        volumes = node.state_dir / "worker/volumes"
        run_volume_command(node, "restore", "data", "--as", "copy")
        assert (volumes / "copy/log").read_text().startswith("start\n")

        data, files = asyncio.run(recover_volumes(node, objects))
        assert (data.warnings, files.warnings) == ((), ())
        with node.client() as client:
            assert {
                each.volume.slot for each in client.volumes.list_local() if each.volume.name in {"data", "files"}
            } == {1}
        location = Path(engine.cli("volume", "inspect", "--format", "{{.Mountpoint}}", "files").strip())
        expected = {path: path.read_text() + "start\n" for path in (volumes / "data/log", location / "log")}
        create_services(node)
        wait_until(lambda: all(x.read_text() == text for x, text in expected.items()), "the tasks write to their files")
