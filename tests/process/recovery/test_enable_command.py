"""Enables, changes, and disables the backups of a real cluster, with the test's own MinIO."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from swarmbus.features.recovery.kit_file import read_kit
from swarmbus.features.recovery.records import MASTER_KEY_SECRET
from swarmbus.features.volume_backups.core.cluster_location import SECRET_PREFIX
from tests.support.nodes.database_cluster import MARKS, DatabaseCluster, database_cluster
from tests.support.third_party.database_runtimes import download_restic
from tests.support.third_party.minio import CREDENTIALS, SECRETS, run_minio
from tests.support.waiting import wait_until

pytestmark = [*MARKS, pytest.mark.skipif(shutil.which("minio") is None, reason="minio is not installed")]
STACK = """\
services:
  files:
    x-driver: process
    command: [sh, -c, 'echo a > "$$0/a"; exec sleep 3000', '{{.Task.Volume}}']
    volumes: [uploads:/data]
volumes:
  uploads:
"""


def backup(cluster: DatabaseCluster, *arguments: str, user: str = "ada", fails: bool = False) -> str:
    result = cluster.swarmctl("backup", *arguments, user=user, code=None)
    assert bool(result.returncode) == fails, result.stderr
    return result.stderr + result.stdout


def test_backups_are_enabled_repaired_and_disabled_over_remote_api(tmp_path: Path) -> None:
    download_restic()
    kit, stack = tmp_path / "recovery.kit", tmp_path / "shop.yaml"
    enable = ("enable", "--kit", str(kit))
    with (
        database_cluster(tmp_path) as cluster,
        run_minio(tmp_path, f"{cluster.hosts.address(0)}:9000", cluster.manager.wrapper) as bucket,
    ):
        cluster.add_user("ada", "admin")
        cluster.add_user("vera", "viewer")
        for name, value in {**CREDENTIALS, "wrong": "wrong"}.items():
            cluster.swarmctl("secret", "create", name, "-", stdin=value)
        stack.write_text(STACK)
        deployments = [cluster.swarmctl("stack", "deploy", "-c", str(stack), "shop").stderr for _ in range(2)]
        assert [each.count("on the same disk") for each in deployments] == [1, 0]
        assert "not covered" in backup(cluster, "status")

        assert "only admins" in backup(cluster, *enable, bucket, *SECRETS, user="vera", fails=True)
        backup(cluster, *enable, bucket, *SECRETS[:2], "--backup-secret", "AWS_SECRET_ACCESS_KEY=wrong", fails=True)
        assert not kit.exists()
        assert SECRET_PREFIX not in cluster.swarmctl("secret", "ls").stdout

        backup(cluster, *enable, bucket, *SECRETS)
        status = json.loads(cluster.swarmctl("backup", "status", "--json", user="vera").stdout)
        assert (status["enabled"], status["destination"], status["gaps"]) == (True, None, [])
        assert [x["kind"] for x in status["items"] if x["as_of"] and not x["problem"]] == ["state", "images", "volume"]

        first = read_kit(kit)
        kit.unlink()
        backup(cluster, *enable, "--detach")
        assert read_kit(kit) == first

        stored = tmp_path / "s3" / "shop"
        for each in stored.iterdir():
            shutil.rmtree(each)
        status = cluster.swarmctl("backup", "status", "--json", user="vera", code=1).stdout
        assert all(each["problem"] for each in json.loads(status)["items"])
        wait_until(lambda: "backup" not in cluster.swarmctl("why", code=None).stdout, "the leader uploads again", 120)
        assert backup(cluster, "status").count("current") == 3

        backup(cluster, "disable")
        wait_until(lambda: "backup" not in cluster.swarmctl("service", "ls").stdout, "the services are removed")
        cluster.swarmctl("secret", "rm", MASTER_KEY_SECRET)
        assert "another recovery kit" in backup(cluster, "enable", "--kit", str(tmp_path / "other.kit"), fails=True)
        backup(cluster, *enable)
        assert read_kit(kit) == first
