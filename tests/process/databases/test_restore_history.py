"""Runs the events of ``sim/test_database_history.py`` in a seeded order, with PostgreSQL, Patroni, restic, and MinIO."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from swarmbus.features.databases.records import Engine
from tests.process.databases.test_remote_copies import ORDERS, create_secrets, minio
from tests.support.nodes.database_cluster import MARKS, DatabaseCluster, database_cluster
from tests.support.nodes.database_commands import Databases
from tests.support.seeds import SEED
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.third_party.minio import CREDENTIALS, SECRETS
from tests.support.waiting import wait_until

pytestmark = [*MARKS, pytest.mark.skipif(shutil.which("minio") is None, reason="minio is not installed")]


class Observation(NamedTuple):
    at: str
    rows: str
    is_rolled_back: bool = False


class History:
    """Each event first writes a row, which a restore of that time must return afterward."""

    def __init__(self, cluster: DatabaseCluster) -> None:
        self.cluster, self.db = cluster, Databases(cluster.manager.control_socket)
        self.seen: list[Observation] = []
        self._ids = count(1)

    def write(self, *, is_rolled_back: bool = False) -> None:
        self.cluster.wait_until_restorable("shop")
        statements = (f"insert into orders values ({next(self._ids)})", "select extract(epoch from clock_timestamp())")
        at, rows = self.db.query("shop", *statements, ORDERS).split()
        self.seen.append(Observation(at, rows, is_rolled_back))
        self.db.query("shop", f"insert into orders values ({next(self._ids)})")

    @contextmanager
    def stopped(self, *, start_code: int | None = 0) -> Iterator[list[Path]]:
        """Yield the directories of the data and of the archive."""
        instance, nodes = self.db.list()["shop"]["definition"]["instance"], self.cluster.swarm.nodes.values()
        self.db.run("stop", "shop")
        names = (instance["data_volume"], instance["archive_volume"])
        yield [next(path for x in nodes for path in x.state_dir.glob(f"worker/volumes/{name}")) for name in names]
        self.cluster.swarmctl("db", "start", "shop", code=start_code)

    def promote(self) -> None:
        self.db.run("fork", "shop", "--as", "copy")
        self.cluster.wait_until_restorable("copy")  # Its archive then covers the next write's time, without the row.
        self.write()
        self.db.run("promote", "copy", "--replace", "shop", "--force")

    def upgrade(self) -> None:
        self.write()
        self.db.run("upgrade", "shop", "--version", "18")

    def lose_archive(self) -> None:
        self.write()
        self.db.run("backup", "shop")
        # The start warns if the node has already noticed the loss, and fails otherwise.
        with self.stopped(start_code=None) as (_, archive):
            shutil.rmtree(archive)
            archive.mkdir(mode=0o700)
        # An impatient user accepts the empty directory, which then has the lost archive's name.
        self.cluster.swarmctl("volume", "pin", "--force", archive.name, archive.parents[2].name)
        self.db.run("start", "shop")

    def roll_back(self) -> None:
        image = self.cluster.directory / "image"
        image.mkdir()
        self.db.run("backup", "shop")
        with self.stopped() as volumes:
            subprocess.run(("cp", "-a", *volumes, image), check=True)
        self.write(is_rolled_back=True)
        self.db.run("backup", "shop")
        with self.stopped() as volumes:
            for volume in volumes:
                shutil.rmtree(volume)
                shutil.move(image / volume.name, volume)
        assert "another branch" in self.db.run("backup", "shop")
        assert "swarmctl db restore shop --instance" in self.cluster.swarmctl("why", code=None).stdout

    def fail_over(self) -> None:
        self.write()
        primary = self.cluster.swarm.nodes[self.cluster.inspect("shop")["node"]]
        primary.kill()
        self.cluster.swarm.leader()
        wait_until(
            lambda: self.cluster.inspect("shop").get("node", "") not in {"", primary.name}, "a standby leads", 120
        )
        primary.start()
        self.db.run("update", "shop")

    def check(self, seen: Observation, *flags: str) -> None:
        restore = ("restore", "shop", "--at", seen.at, "--as", "restored", *flags)
        if seen.is_rolled_back:
            error = self.db.run(*restore, fails=True)
            assert "several branches" in error
            # The choices are sorted by age, and those that lack the time have another --at, or none.
            restore = shlex.split(
                re.findall(r"`swarmctl db (restore \S+ --instance \S+@\S+ --at \S+\.\d+Z[^`]+)", error)[0]
            )
        self.db.run(*restore)
        assert self.db.query("restored", ORDERS) == seen.rows, restore
        self.db.remove("restored")


@pytest.mark.parametrize("is_replicated", [False, True], ids=["single", "replicated"])
def test_restore_returns_rows_that_name_had(tmp_path: Path, is_replicated: bool) -> None:
    for version in (17, 18):
        download_runtime(Engine.POSTGRES, version)
    events = [History.promote, History.lose_archive]
    events += [History.fail_over] if is_replicated else [History.upgrade, History.roll_back]
    random = Random(SEED)
    random.shuffle(events)
    with database_cluster(tmp_path, managers=3 if is_replicated else 1) as cluster, minio(cluster, tmp_path) as bucket:
        history = History(cluster)
        create_secrets(cluster.manager, tmp_path, CREDENTIALS)
        create = ("create", "shop", "--engine", "postgres:17", f"--ha={is_replicated}".lower(), "--backup-to", bucket)
        wrong = (each.replace("=s3-key", "=s3-id") for each in SECRETS)
        assert "cannot back up to" in history.db.run(*create, *wrong, fails=True)
        assert not history.db.list()
        history.db.run(*create, *SECRETS)
        history.db.query("shop", "create table orders (id int)")
        for event in events:
            event(history)
        for seen in history.seen:
            history.check(seen)
        history.check(random.choice(history.seen), "--from", bucket, *SECRETS)
