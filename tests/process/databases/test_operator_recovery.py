"""Recovers confined databases as an operator who is limited to one stack."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.features.databases.records import Engine
from tests.support.nodes.database_cluster import database_cluster
from tests.support.nodes.database_commands import Databases
from tests.support.third_party.database_runtimes import download_runtime

pytestmark = [pytest.mark.netns, pytest.mark.system, pytest.mark.timeout(600)]


def test_operator_forks_and_upgrades_database_only_inside_own_stack(tmp_path: Path) -> None:
    for version in (17, 18):
        download_runtime(Engine.POSTGRES, version)
    with database_cluster(tmp_path) as cluster:
        cluster.add_user("team", "operator", "team")
        node, credential = cluster.manager, cluster.get_socket("team")
        admin, team = Databases(node.control_socket), Databases(credential, node.wrapper)
        admin.run("create", "other_db", "--stack", "other")
        team.run("create", "team_db", "--engine", "postgres:17")
        team.query("team_db", "create table orders as select 1 id")

        assert "not found" in team.run("restore", "other_db", "--as", "team_copy", "--stack", "team", fails=True)
        remote = ("--from", "s3:http://127.0.0.1:9/bucket", "--as", "team_copy")
        assert "only admins" in team.run("restore", "team_db", *remote, fails=True)
        admin.run("stop", "other_db")

        team.run("fork", "team_db", "--as", "team_copy", "--ttl", "1d")
        team.query("team_copy", "insert into orders values (2)")
        team.run("promote", "team_copy", "--replace", "team_db", "--force")
        assert "team_copy.ends" not in node.swarmctl("config", "ls")
        team.run("upgrade", "team_db", "--version", "18")
        assert team.query("team_db", "select count(*) from orders") == "2"
        assert b"orders" in team.read("export", "team_db", "--dump-format", "plain")

        admin.run("restore", "team_db-old", "--as", "inspected", "--stack", "")
        assert admin.list()["inspected"]["definition"]["is_confined"]

        admin.run("fork", "team_db", "--as", "other_copy", "--stack", "other")
        assert admin.query("other_copy", "select count(*) from orders") == "2"
        assert "/source" not in node.swarmctl("service", "inspect", "other_copy")


def test_operator_restores_confined_copy_of_admins_database_in_own_stack(tmp_path: Path) -> None:
    download_runtime(Engine.POSTGRES, 18)
    with database_cluster(tmp_path) as cluster:
        cluster.add_user("team", "operator", "team")
        node = cluster.manager
        admin, team = Databases(node.control_socket), Databases(cluster.get_socket("team"), node.wrapper)
        admin.run("create", "team_db", "--stack", "team")
        admin.query("team_db", "create table orders as select 1 id")
        cluster.wait_until_restorable("team_db")
        before = admin.read_time("team_db")
        admin.query("team_db", "delete from orders")
        admin.wait_for_current_backup("team_db")

        assert "last transaction is from" in team.run("restore", "team_db", "--at", before, "--as", "team_copy")
        assert team.query("team_copy", "select count(*) from orders") == "1"
        assert team.list()["team_copy"]["definition"]["is_confined"]
        assert "/source" not in node.swarmctl("service", "inspect", "team_copy")
        team.run("restore", "team_db", "--at", "2020-01-01", "--as", "team_early", fails=True)
        assert "it is confined" in team.run("promote", "team_copy", "--replace", "team_db", "--force", fails=True)
        assert team.list().keys() == {"team_db", "team_copy"}
