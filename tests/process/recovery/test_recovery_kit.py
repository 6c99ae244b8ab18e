"""Loses a cluster of one node, and then rehearses and performs its recovery with only the kit."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from swarmbus.kit.model.states import TaskState
from tests.support.hosts.ports import free_port
from tests.support.nodes.lost_cluster import HOST, MARKS, Shop, is_backed_up, run
from tests.support.third_party.minio import run_minio
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, *MARKS]


def test_recovery_kit_restores_lost_cluster_after_harmless_rehearsal(tmp_path: Path) -> None:
    shop = Shop(tmp_path)
    recover = ("backup", "recover", shop.kit)
    with run_minio(tmp_path, f"127.0.0.1:{free_port()}") as bucket:
        with shop.start_node("lost") as node:
            shop.create(node, bucket)
            assert "needs a new cluster" in run(node, *recover, code=1).stderr

        with shop.start_node("trial") as node, node.client() as client:
            before = shop.list_bucket()
            assert f"https://{HOST}:{shop.port}" in run(node, *recover, "--rehearse").stdout
            assert shop.visit("/trial") == "hello migrated order1 trial"
            assert [each.status.state for each in client.services.tasks("shop_worker")] == [TaskState.RUNNING]
            assert "is a rehearsal" in run(node, "service", "ls").stderr
            assert "with --rehearse" in run(node, *recover, code=1).stderr
        assert before
        assert shop.list_bucket() == before

        with shop.start_node("new") as node, node.client() as client:
            report = json.loads(run(node, *recover, "--json").stdout)
            assert [each["name"] for each in report["items"] if each["as_of"]] == ["cluster", "shop_data"]
            assert [each["is_serving"] for each in report["sites"]] == [True]
            assert report["dns"] == [{"name": HOST, "type": "A", "value": "127.0.0.1"}]
            assert shop.visit("/order2") == "hello migrated order1 order2"
            assert [each.status.state for each in client.services.tasks("shop_worker")] == [TaskState.RUNNING]
            wait_until(lambda: is_backed_up(node), lambda: node.swarmctl("backup", "status"), timeout_s=90)
            assert not client.issues.list()

            client.users.remove("olga")
            run(node, *recover)
            assert shop.visit() == "hello migrated order1 order2"
            assert not client.users.list()
