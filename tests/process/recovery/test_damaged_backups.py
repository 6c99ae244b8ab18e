"""Recovers a cluster whose newest backups are damaged, by running the commands that the failures print."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import time
from pathlib import Path

from swarmbus.features.databases.records import Engine
from swarmbus.features.recovery.kit_file import read_kit
from swarmbus.features.recovery.records import derive_data_key
from swarmbus.features.volume_backups.programs.restic import name_directory
from tests.support.hosts.ports import free_port
from tests.support.nodes.database_commands import Databases
from tests.support.nodes.lost_cluster import MARKS, Shop, is_backed_up, run
from tests.support.nodes.swarm import SwarmNode
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.third_party.minio import run_minio
from tests.support.waiting import wait_until

pytestmark = MARKS


def list_packs(shop: Shop) -> set[Path]:
    return set(shop.directory.glob("s3/shop/*/*/data/*/*"))


def follow_hint(node: SwarmNode, *failing: str) -> str:
    [command] = re.findall(r"`swarmctl ([^`]*)`", run(node, *failing, code=1).stderr.splitlines()[-1])
    return run(node, *shlex.split(command)).stdout


def test_printed_commands_restore_newest_intact_backups(tmp_path: Path) -> None:
    download_runtime(Engine.VALKEY, 9)
    shop = Shop(tmp_path)
    with run_minio(tmp_path, f"127.0.0.1:{free_port()}") as bucket:
        with shop.start_node("lost") as node:
            db = Databases(node.control_socket)
            db.run("create", "carts", "--engine", "valkey")
            db.run("connect", "carts", "set", "cart", "intact")
            node.swarmctl("cluster", "update", "--autolock")
            unlock_key = node.swarmctl("cluster", "unlock-key", "-q")
            shop.create(node, bucket)
            wait_until(lambda: is_backed_up(node), lambda: node.swarmctl("backup", "status"), 90)
            intact = list_packs(shop)
            shop.visit("/damaged")
            db.run("connect", "carts", "set", "cart", "damaged")
            run(node, "volume", "backup", "shop_data")
            db.run("backup", "carts")
        lost_at = time.time()
        for pack in list_packs(shop) - intact:
            shutil.rmtree(pack)

        with shop.start_node("new") as node:
            db = Databases(node.control_socket)
            assert "recovered cluster" in follow_hint(node, "backup", "recover", shop.kit)
            assert shop.visit() == "hello migrated order1"
            assert db.read("connect", "carts", "get", "cart") == b"intact\n"
            assert node.swarmctl("cluster", "unlock-key", "-q") == unlock_key
            assert "neither finished" not in run(node, "why").stdout

            assert len(json.loads(run(node, "volume", "backups", "shop_data", "--json").stdout)) > 1
            before = ("--from", "cluster", "--at", str(lost_at))
            follow_hint(node, "volume", "restore", "shop_data", *before, "--as", "copy")
            choices = run(node, "db", "restore", "carts", *before, "--as", "copy", code=1).stderr
            follow_hint(node, *shlex.split(re.findall(r"`swarmctl ([^`]*)`", choices)[0]))
            assert db.read("connect", "copy", "get", "cart") == b"intact\n"


def test_predecessor_supplies_backup_if_none_of_newest_cluster_is_intact(tmp_path: Path) -> None:
    shop = Shop(tmp_path)
    with run_minio(tmp_path, f"127.0.0.1:{free_port()}") as bucket:
        with shop.start_node("first") as node:
            shop.create(node, bucket)
        intact = list_packs(shop)
        with shop.start_node("second") as node:
            run(node, "backup", "recover", shop.kit)
            wait_until(lambda: is_backed_up(node), lambda: node.swarmctl("backup", "status"), 90)
        directory = name_directory(derive_data_key(read_kit(shop.kit).master_key), "shop_data.node")
        for pack in (each for each in list_packs(shop) - intact if directory in each.parts):
            shutil.rmtree(pack)
        with shop.start_node("third") as node:
            assert "recovered cluster" in follow_hint(node, "backup", "recover", shop.kit)
            assert shop.visit() == "hello migrated order1"
