"""Recovers an earlier time with an outdated kit, despite a missing volume, crashes, and a storage outage."""

from __future__ import annotations

import hmac
import json
import subprocess
from contextlib import ExitStack
from pathlib import Path

from msgspec.structs import replace

from swarmbus.features.recovery.kit_file import format_kit, read_kit
from swarmbus.features.recovery.records import derive_data_key
from swarmbus.features.volume_backups.core.cluster_jobs import name_cluster_repository
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from tests.support.hosts.ports import free_port
from tests.support.nodes.lost_cluster import MARKS, Shop, run
from tests.support.nodes.swarm import SWARMCTL, SwarmNode, clean_environment
from tests.support.third_party.minio import run_minio
from tests.support.waiting import wait_until

pytestmark = MARKS


def kill_command_at_step(node: SwarmNode, step: str, *arguments: str) -> None:
    command = (*SWARMCTL, "-s", node.control_socket, *arguments)
    with subprocess.Popen(command, env=clean_environment(), stderr=subprocess.PIPE, text=True) as process:
        try:
            assert any(step in line for line in process.stderr)
        finally:
            process.kill()


def read_state_time(node: SwarmNode) -> float:
    items = json.loads(node.swarmctl("backup", "status", "--json"))["items"]
    return next(each["as_of"] for each in items if each["kind"] == "state")


def lose_cluster(shop: Shop, bucket: str) -> str:
    """Return a time after which the volume changed and a user was removed."""
    with shop.start_node("lost") as node, node.client() as client:
        shop.create(node, bucket)
        at = str(client.version().at)
        shop.visit("/later")
        client.users.remove("olga")
        removed_at = client.version().at
        run(node, "volume", "backup", "shop_data")
        wait_until(lambda: read_state_time(node) > removed_at, "the removal of the user is backed up", 90)
    return at


def test_recovery_continues_after_crashes_outage_and_missing_volume(tmp_path: Path) -> None:
    shop, address = Shop(tmp_path), f"127.0.0.1:{free_port()}"
    with ExitStack() as storage:
        bucket = storage.enter_context(run_minio(tmp_path, address))
        at = lose_cluster(shop, bucket)
        kit = read_kit(shop.kit)
        outdated = replace(kit, to=f"{bucket}-old", credentials=kit.credentials | {"AWS_SECRET_ACCESS_KEY": "revoked"})
        recover = ("backup", "recover", shop.write("old.kit", format_kit(outdated)), "--at", at)
        key = ("--backup-secret-file", f"AWS_SECRET_ACCESS_KEY={tmp_path / 's3-key'}")
        label = f"repository:{name_cluster_repository(VolumeKey(engine='', name='shop_data'))}"
        name = hmac.digest(derive_data_key(kit.master_key).encode(), label.encode(), "sha256")
        [repository] = tmp_path.glob(f"s3/shop/*/{name[:16].hex()}")
        repository.rename(tmp_path / "hidden")

        with shop.start_node("new") as node, node.client() as client:
            other = shop.write("other.kit", format_kit(replace(kit, master_key="another")))
            assert "another recovery kit" in run(node, "backup", "recover", other, code=1).stderr
            assert key[0] in run(node, *recover, "--from", bucket, code=1).stderr
            assert not [each.name for each in client.secrets.list() if "recovery" in each.name]

            assert "not restored" in run(node, *recover, "--from", bucket, *key, code=1).stdout
            assert [each.status.state for each in client.services.tasks("shop_worker")] == [TaskState.RUNNING]
            assert not any(each.node_id for each in client.services.tasks("shop_web"))
            assert client.operations.list()[-1].is_incomplete
            client.services.remove("shop_worker")

            (tmp_path / "hidden").rename(repository)
            kill_command_at_step(node, "restoring the data", *recover)
            storage.close()
            node.kill_process("dispatcher")
            operation = client.operations.list()[-1]
            wait_until(lambda: "retrying" in "".join(client.operations.follow(operation.id).lines), "the outage", 90)
            storage.enter_context(run_minio(tmp_path, address))
            assert "kit is outdated" in run(node, *recover).stdout
            assert not client.users.list()
            assert shop.visit() == "hello migrated order1"
            assert "shop_worker" not in node.swarmctl("service", "ls")
            assert "lost" not in node.swarmctl("node", "ls")
            shop.deploy(node)
