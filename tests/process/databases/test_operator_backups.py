"""The leader maintains the backup job of an operator's Valkey, in a cluster where no admin has uploaded a runtime."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.kit.model.objects import Service
from tests.support.nodes.database_cluster import MARKS, database_cluster
from tests.support.nodes.database_commands import Databases
from tests.support.simulated.backup_policies import list_database_jobs
from tests.support.waiting import wait_until

pytestmark = [*MARKS, pytest.mark.slow]


def test_valkey_of_operator_is_backed_up_until_its_removal(tmp_path: Path) -> None:
    with database_cluster(tmp_path, 2) as cluster, cluster.manager.client() as client:
        cluster.add_user("team", "operator", "team")
        admin, team = Databases(cluster.get_socket()), Databases(cluster.get_socket("team"), cluster.manager.wrapper)

        def find_jobs() -> list[Service]:
            return list_database_jobs(client.services.list(), "team_cache")

        team.run("create", "team_cache", "--engine", "valkey", "--stack", "team")
        team.run("connect", "team_cache", "set", "cart", "full")
        wait_until(lambda: admin.list()["team_cache"]["copied_at"], "the first backup exists", timeout_s=90)
        admin.run("restore", "team_cache", "--as", "team_copy")
        assert admin.read("connect", "team_copy", "get", "cart") == b"full\n"
        team.run("stop", "team_cache")
        wait_until(lambda: not find_jobs()[0].spec.task.copies.before, "the job needs no server", timeout_s=60)
        team.remove("team_cache")
        wait_until(lambda: not find_jobs(), "the job is removed", timeout_s=30)
