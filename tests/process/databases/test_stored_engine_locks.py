"""Applies an admin's engine lock to the database of an operator who is limited to one stack."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.workflows.runtimes import name_stored_lock
from swarmbus.operations.packages.downloads import MIRROR_VARIABLE
from tests.support.fakes.engine_channel import write_channel
from tests.support.nodes.database_cluster import MARKS, database_cluster
from tests.support.nodes.database_commands import Databases

pytestmark = [*MARKS, pytest.mark.ci]


def test_operator_deploys_stored_engine_lock_and_downgrades_only_on_request(tmp_path: Path) -> None:
    mirror = write_channel(tmp_path / "channel", Engine.VALKEY, {"valkey-server": "9.99.0", "libfido2": ""})
    (tmp_path / "stack.yaml").write_text("services: {cache: {x-database: valkey}}")
    deploy = ("stack", "deploy", "-c", "stack.yaml", "team")
    with database_cluster(tmp_path) as cluster, cluster.manager.client() as client:
        cluster.add_user("team", "operator", "team")
        admin = Databases(cluster.get_socket(), ("env", f"{MIRROR_VARIABLE}={mirror}", f"XDG_CACHE_HOME={tmp_path}"))
        team = Databases(cluster.get_socket("team"), cluster.manager.wrapper)

        def has_stored_version() -> bool:
            return "valkey:9.99.0@" in client.services.get("team_cache").spec.task.container.image

        cluster.swarmctl(*deploy, user="team")
        team.run("connect", "team_cache", "set", "cart", "full")
        assert "-> 9.99.0" in admin.run("update-engines", "--engine", "valkey")
        assert "valkey 9.99.0 is available" in team.run("ls")
        cluster.swarmctl(*deploy, user="team")
        assert has_stored_version()
        for command in (("ls",), ("rm", name_stored_lock(Engine.VALKEY, 9))):
            assert "ask an admin" in cluster.swarmctl("resource", *command, user="team", code=None).stderr

        admin.run("update-engines", "--reset")
        assert "keeps its runtime" in team.run("update", "team_cache")
        assert has_stored_version()
        assert "downgraded from valkey 9.99.0" in team.run("update", "team_cache", "--allow-downgrade")
        assert not has_stored_version()
        assert team.read("connect", "team_cache", "get", "cart") == b"full\n"
