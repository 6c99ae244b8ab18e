"""Tests the remedies for uploads that no node has."""

from __future__ import annotations

import json
from pathlib import Path

from swarmbus.features.databases.records import Engine
from tests.process.images.test_needed_images import deploy, list_blobs
from tests.support.nodes.database_cluster import MARKS, database_cluster
from tests.support.nodes.database_commands import Databases
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.waiting import wait_until

pytestmark = MARKS


def test_lost_images_are_reported_until_their_remedies_have_run(tmp_path: Path) -> None:
    download_runtime(Engine.VALKEY, 9)
    with database_cluster(tmp_path, 2) as cluster:
        manager, worker = cluster.swarm.nodes.values()
        db = Databases(manager.control_socket)
        db.run("create", "cache", "--engine", "valkey", "--node", "n1")
        db.run("backup", "cache")
        deploy(manager, tmp_path / "shop", 1000)
        blobs = list_blobs(manager)
        for path in [each for x in (manager, worker) for each in x.state_dir.glob("worker/volumes/images/sha256:*")]:
            path.unlink()

        def list_remedies() -> list[str]:
            issues = json.loads(manager.swarmctl("why", "--json"))
            return sorted(each["remedy"] for each in issues if each["id"].endswith(":image-copies"))

        wanted = ["deploy it again from its source directory", *["run `swarmctl db update cache`"] * 2]
        wait_until(lambda: list_remedies() == wanted, "the three images are missing", 90)
        deploy(manager, tmp_path / "shop", 1000)
        db.run("update", "cache")
        wait_until(lambda: not list_remedies(), "the issues are resolved")
        assert list_blobs(manager) == list_blobs(worker) == blobs
