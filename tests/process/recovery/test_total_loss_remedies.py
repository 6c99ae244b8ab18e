"""Loses every host of a cluster that has no recovery kit, and follows the remedies of ``why`` in a seeded order."""

from __future__ import annotations

import json
import random
import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from swarmbus.features.databases.records import Engine
from swarmbus.kit.messages.control import Filters
from tests.support.hosts.ports import free_port
from tests.support.nodes.database_commands import Databases
from tests.support.nodes.lost_cluster import MARKS, Shop, run
from tests.support.nodes.remedies import list_suggested_commands, run_on_terminal
from tests.support.nodes.swarm import SwarmNode
from tests.support.seeds import SEED
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.third_party.minio import SECRETS, run_minio
from tests.support.waiting import wait_until

pytestmark = MARKS
DEPLOY = "deploy it again"
STEPS_MAX = 25


def create_data(shop: Shop, node: SwarmNode, bucket: str) -> None:
    """Create a site and three databases. Only ``scratch`` has no copy in the bucket."""
    db, remote = Databases(node.control_socket), ("--backup-to", bucket, *SECRETS)
    shop.create_site(node)
    run(node, "volume", "backup", "shop_data", "--to", bucket, *(x.replace("backup-", "") for x in SECRETS))

    def create(name: str, flags: tuple[str, ...], *write: str) -> None:
        db.run("create", name, *flags)
        db.run("connect", name, *write)
        db.run("backup", name)

    with ThreadPoolExecutor() as pool:
        orders = pool.submit(create, "orders", remote, "-c", "create table orders as select 1 id")
        create("carts", ("--engine", "valkey", *remote), "set", "cart", "full")
        create("scratch", ("--engine", "valkey"), "set", "page", "cached")
        orders.result()


def list_next_steps(node: SwarmNode) -> list[str]:
    """Return each command that an issue offers now. A command after "then" needs the one before it."""
    findings: list[dict[str, Any]] = []
    json.loads(node.swarmctl("why", "--json"), object_hook=lambda each: findings.append(each) or each)
    with node.client() as client:
        former = [each.id for each in client.nodes.list(Filters(archived=True)) if each.backed_up_at is not None]
    for node_id in former:
        json.loads(node.swarmctl("why", node_id, "--json"), object_hook=lambda each: findings.append(each) or each)
    steps = set()
    for finding in (each for each in findings if each.get("remedy")):
        commands = (f"swarmctl {shlex.join(x)}" for x in list_suggested_commands(json.dumps(finding)))
        steps |= {x for x in commands if f"then `{x}`" not in finding["remedy"] and x.split()[1] not in {"why", "logs"}}
        if finding["remedy"].startswith(DEPLOY):
            steps.add(DEPLOY)
    return sorted(steps)


def follow_remedies(shop: Shop, node: SwarmNode) -> None:
    """Restores come last, so that every other remedy has its chance to hide a backup."""
    chance = random.Random(SEED)
    for _ in range(STEPS_MAX):
        run(node, "why")
        if not (steps := list_next_steps(node)):
            if "no issues" in node.swarmctl("why"):
                return
            wait_until(lambda: list_next_steps(node) or "no issues" in node.swarmctl("why"), "a remedy appears", 60)
        elif (step := chance.choice([x for x in steps if " restore " not in x] or steps)) == DEPLOY:
            shop.deploy(node)
        else:
            reply = step.split()[-1] if step.startswith("swarmctl db rm") else "y"
            print("$", step, flush=True)  # noqa: T201 - shown after a failure
            run_on_terminal(node, step, reply)
    raise AssertionError(f"the remedies never finish: {steps}")


def test_remedies_of_why_restore_all_data_after_total_loss(tmp_path: Path) -> None:
    download_runtime(Engine.POSTGRES, 18)
    download_runtime(Engine.VALKEY, 9)
    shop = Shop(tmp_path)
    backup = ("--passphrase-file", shop.write("passphrase", "a passphrase for the test"), str(tmp_path / "backup"))
    with run_minio(tmp_path, f"127.0.0.1:{free_port()}") as bucket:
        with shop.start_node("lost") as node:
            create_data(shop, node, bucket)
            run(node, "backup", "create", *backup)
        with shop.start_node("new") as node:
            run(node, "backup", "restore", *backup)
            wait_until(lambda: "no available node has" in node.swarmctl("why"), lambda: node.swarmctl("why"), 60)
            follow_remedies(shop, node)
            db = Databases(node.control_socket)
            assert sorted(db.list()) == ["carts", "orders", "scratch"]
            assert db.query("orders", "select id from orders") == "1"
            assert db.read("connect", "carts", "get", "cart") == b"full\n"
            assert db.read("connect", "scratch", "dbsize") == b"0\n"
            assert shop.visit().startswith("hello migrated order1")
            for name in db.list():
                db.run("backup", name)
            run(node, "volume", "backup", "shop_data")
            assert "no issues" in run(node, "why").stdout
