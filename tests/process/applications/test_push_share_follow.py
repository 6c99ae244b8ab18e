"""An admin pushes an application with a database and a volume, shares it, and lets the cluster follow its branch."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from swarmbus.client.blocking import BlockingClient
from swarmbus.client.client import call_method
from swarmbus.features.applications.core.follow_messages import LIST_FOLLOWS, FollowStatus, ListFollowsRequest
from swarmbus.features.databases.records import Engine
from swarmbus.operations.context import Workflow
from tests.process.applications.test_git_push import PUSH, create_repository
from tests.process.permissions.test_app_sharing import visiting
from tests.support.fakes.git_server import TOKEN, serve_repository
from tests.support.nodes.build_cluster import BuildCluster, build_cluster
from tests.support.nodes.database_cluster import MARKS, DatabaseCluster
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, *MARKS]

PORT = 8080
NOT_FOUND, DENIED = 3, 7
STACK = f"""
services:
  db: {{x-database: valkey}}
  web:
    x-driver: process
    build: .
    command: python3 app.py
    ports: ["{PORT}:80"]
    depends_on: [db]
    healthcheck: {{test: [TCP, "80"], interval: 1s, start_period: 60s}}
    deploy: {{update_config: {{order: start-first, monitor: 1s}}}}
    volumes: ["data:/data"]
volumes: {{data: {{}}}}
"""
APP = r"""
import http.server, os, pathlib, socket, urllib.parse
url, file = urllib.parse.urlsplit(os.environ["REDIS_URL"]), pathlib.Path("/data/file")
def query(command):
    with socket.create_connection((url.hostname, url.port), 30) as connection:
        connection.sendall(f"AUTH {url.password}\r\n{command}\r\nQUIT\r\n".encode())
        return connection.makefile().read().split()[-2]
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/write":
            query("SET key row")
            file.write_text("file")
        page = f"{open('version').read()} {query('GET key')} {file.exists() and file.read_text()}"
        self.send_response(200)
        self.end_headers()
        self.wfile.write(page.encode())
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""


class Shop:
    def __init__(self, directory: Path, nodes: BuildCluster, admin: BlockingClient) -> None:
        self.nodes, self.admin = nodes, admin
        self.cluster = DatabaseCluster(directory, nodes.hosts, nodes.swarm, is_rootless=False)
        self.git = create_repository(nodes, directory, "shop")
        self.private = directory / "private"
        self.private.mkdir()

    def run_as_teammate(self, line: str, code: int = 0) -> str:
        laptop = shlex.join(self.nodes.hosts.wrapper(1))
        return self.git.run(f"{laptop} env SWARM_SOCKET={self.cluster.get_socket('olga')} {line}", code)

    def commit(self, version: str, *, mounts_host: bool = False, isolation: str = "default") -> str:
        stack = STACK.replace('"data:/data"', f'"data:/data", "{self.private}:/host"') if mounts_host else STACK
        stack = stack.replace("    build: .\n", f"    build: .\n    isolation: {isolation}\n")
        return self.git.commit({"stack.yaml": stack, "app.py": APP, "version": version})

    def expect_version(self, version: str) -> None:
        assert self.nodes.get(PORT) == f"{version} row file"

    def wait_for_follower(self, commit: str) -> FollowStatus:
        def list_finished() -> list[FollowStatus]:
            follows = Workflow(call_method)(self.admin, LIST_FOLLOWS, ListFollowsRequest(stack="shop")).follows
            return [x for x in follows if x.commit == commit and x.state in {"deployed", "failed", "retrying"}]

        return wait_until(list_finished, lambda: self.git.run("swarmctl git logs shop"), 120)[0]


def push(shop: Shop) -> None:
    shop.commit("v1", isolation="process")
    assert "building on this computer" not in shop.git.run(f"echo uncommitted > version && {PUSH}")
    assert shop.nodes.get(PORT, "/write") == "v1 row file"


def share(shop: Shop) -> None:
    idle = "services: {web: {x-driver: process, command: 'true', deploy: {replicas: 0}}}"
    shop.cluster.swarmctl("stack", "deploy", "-c", "-", "wiki", stdin=idle)
    other = shop.admin.services.get("wiki_web").spec
    shop.cluster.add_user("olga", "operator", "shop")
    commit = shop.commit("v2")
    assert "swarmctl app share shop" in shop.run_as_teammate(PUSH, 1)
    with visiting(shop.cluster, f"http://{shop.nodes.address}:{PORT}/") as pages:
        assert "is now shared" in shop.git.run("swarmctl app share shop --stable=0s")
    assert pages.keys() == {"v1 row file"}

    shop.run_as_teammate(PUSH)
    shop.expect_version("v2")
    assert shop.admin.releases.list("shop")[-1].commit == commit
    shop.run_as_teammate(f"swarmctl exec shop_web test ! -e {shop.private}")
    assert "is not in the stack shop" in shop.run_as_teammate("git push --force swarmbus::wiki main", 128)
    shop.run_as_teammate("swarmctl service scale wiki_web=1", NOT_FOUND)
    shop.run_as_teammate("swarmctl exec shop_db true", DENIED)
    shop.commit("host", mounts_host=True)
    assert "cannot be a bind" in shop.run_as_teammate(PUSH, 1)
    assert shop.admin.services.get("wiki_web").spec == other
    shop.expect_version("v2")


def follow(shop: Shop, url: str) -> None:
    commit, command = shop.commit("v3"), f"swarmctl git follow shop {url} --token-file -"
    printed = shop.git.run(f"echo {TOKEN} | {command}")
    assert shop.wait_for_follower(commit).state == "deployed"
    shop.expect_version("v3")
    assert [(each.role, each.stacks) for each in shop.admin.users.list()] == [("operator", ("shop",))] * 2

    # The follower finds this commit by polling.
    status = shop.wait_for_follower(shop.commit("host", mounts_host=True))
    assert (status.state, "use a named volume" in status.error) == ("failed", True), status
    shop.expect_version("v3")
    stored = shop.admin.services.list(), shop.admin.resources.list()
    assert TOKEN.partition(":")[2] not in f"{printed}{status}{stored}{shop.nodes.node.lines}"
    shop.git.run("swarmctl git unfollow shop")
    assert [each.name for each in shop.admin.users.list()] == ["olga"]


def test_application_keeps_its_data_and_limits_teammate_and_follower(tmp_path: Path) -> None:
    download_runtime(Engine.VALKEY, 9)
    with build_cluster(tmp_path) as nodes, nodes.node.client() as admin:
        shop = Shop(tmp_path, nodes, admin)
        try:
            push(shop)
            share(shop)
            with serve_repository(shop.git.directory, nodes.hosts, 1) as url:
                follow(shop, url)
        finally:
            shop.cluster.swarmctl("git", "unfollow", "--force", "shop", code=None)
            shop.cluster.stop_tasks()
