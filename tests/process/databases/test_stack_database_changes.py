"""Changes the databases of a stack on a rootless node, through commands and the Python API."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from swarmbus.features.databases.records import Engine
from swarmbus.features.releases.workflows.deploy import deploy_stack
from tests.support.nodes.database_cluster import MARKS, DatabaseCluster, database_cluster
from tests.support.third_party.database_runtimes import download_runtime

pytestmark = [pytest.mark.ci, *MARKS]

WORKER = "x-driver: process, command: sleep 100000, deploy: {update_config: {monitor: 0s}}"
FILE = f"services: {{worker: {{{WORKER}, depends_on: [db]}}, db: {{x-database: postgres}}}}"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DatabaseCluster]:
    with database_cluster(tmp_path_factory.mktemp("changes"), is_rootless=True) as found:
        download_runtime(Engine.POSTGRES, 18)
        yield found


def deploy(cluster: DatabaseCluster, stack: str, file: str, *flags: str, code: int = 0) -> str:
    arguments = ("stack", "deploy", "-c", "-", "--resolve-image=never", "--stable=0s", *flags, stack)
    done = cluster.swarmctl(*arguments, stdin=file, code=code)
    return done.stdout + done.stderr


def test_container_without_overlay_network_is_rejected_before_any_change(cluster: DatabaseCluster) -> None:
    assert "wireguard-go" in deploy(cluster, "bridged", FILE.replace(WORKER, "image: shop"), code=1)
    assert "bridged" not in cluster.swarmctl("service", "ls").stdout


def test_preview_database_becomes_permanent_and_keeps_promoted_instance(cluster: DatabaseCluster) -> None:
    deploy(
        cluster,
        "demo",
        FILE.replace("postgres", "{engine: postgres, backup: {to: 's3://production/backups'}}"),
        "--ttl=1h",
    )
    cluster.sql("demo_db", "CREATE TABLE notes AS SELECT 'preview' AS text")
    with cluster.manager.client() as client:
        assert not [each.name for each in client.services.list() if "demo_db" in each.name and each.name != "demo_db"]
        result = deploy_stack(client, content=FILE, name="demo", stable_s=0)
    assert ("update", "database", "demo_db") in [(each.action, each.kind, each.name) for each in result.changes]
    assert cluster.sql("demo_db", "SELECT text FROM notes") == "preview"
    cluster.wait_until_restorable("demo_db")
    assert "is permanent" in deploy(cluster, "demo", FILE, "--ttl=1h", code=1)

    cluster.swarmctl("db", "fork", "demo_db", "--as", "demo_copy")
    cluster.sql("demo_copy", "UPDATE notes SET text = 'promoted'")
    cluster.swarmctl("db", "promote", "demo_copy", "--replace", "demo_db", "--force")
    assert "nothing to do" in deploy(cluster, "demo", FILE, "--dry-run")
    limited = FILE.replace("postgres", "postgres, mem_limit: 256M")
    assert "updating database demo_db" in deploy(cluster, "demo", limited)
    assert cluster.sql("demo_db", "SELECT text FROM notes") == "promoted"
    url = cluster.swarmctl("db", "url", "demo_db").stdout
    assert cluster.swarmctl("exec", "demo_worker", "printenv", "DATABASE_URL").stdout == url
