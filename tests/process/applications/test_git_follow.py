"""Follows a private repository in a real Gitea, starting with an admin's application that has PostgreSQL."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from swarmbus.client.blocking import BlockingClient
from swarmbus.client.client import call_method
from swarmbus.features.applications.core.follow_messages import LIST_FOLLOWS, FollowStatus, ListFollowsRequest
from swarmbus.features.applications.git.follow.workflow import list_firewall_hints
from swarmbus.features.databases.records import Engine
from swarmbus.kit.model.specs import Annotations, SecretSpec
from swarmbus.operations.context import Workflow
from tests.process.agent.test_build_limits import CONNECT
from tests.process.alerts.test_alerts import hook
from tests.process.permissions.test_app_sharing import visiting
from tests.support.fakes.pki import web_certificate
from tests.support.nodes.build_cluster import BuildCluster, build_cluster, enter_host
from tests.support.nodes.database_cluster import DatabaseCluster
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.third_party.gitea import CERTIFICATE, PASSWORD, USER, Gitea, run_gitea
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.netns, pytest.mark.timeout(1200)]

HOOKS = "hooks.example.org"
STACK = """
services:
  db: {x-database: postgres}
  web:
    x-driver: process
    build: .
    command: python3 app.py
    ports: ["8080:80"]
    depends_on: {db: {condition: service_healthy}}
    healthcheck: {test: [TCP, "80"], interval: 1s, start_period: 60s}
    deploy: {update_config: {order: start-first, monitor: 1s}}
"""
APP = """
import http.server, os, socket
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        socket.create_connection((os.environ["PGHOST"], int(os.environ["PGPORT"])), 30).close()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(open("version", "rb").read())
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""


class Shop:
    def __init__(self, directory: Path, nodes: BuildCluster, gitea: Gitea, admin: BlockingClient) -> None:
        self.nodes, self.gitea, self.admin = nodes, gitea, admin
        self.cluster = DatabaseCluster(directory, nodes.hosts, nodes.swarm, is_rootless=False)
        self.source, self.url, self.printed = directory / "shop", f"{gitea.url}/{USER}/shop.git", ""
        self.source.mkdir()
        gitea.call("POST", "user/repos", name="shop", private=True, default_branch="main")
        self.git("init -b main")
        self.git(f"remote add origin {self.url}")

    def run(self, line: str, **options: Any) -> str:
        done = self.cluster.swarmctl(*line.split(), cwd=self.source, **options)
        self.printed += done.stdout + done.stderr
        sys.stdout.write(f"{time.strftime('%X')} $ swarmctl {line}\n{done.stdout}{done.stderr}")
        return done.stdout + done.stderr

    def git(self, line: str) -> str:
        git = f"env GIT_SSL_CAINFO={self.gitea.certificate} git"
        command = f"{git} -c user.name={USER} -c user.email={USER}@example.org {line}"
        return self.cluster.run(command.split(), cwd=self.source).stdout.strip()

    def push(self, files: dict[str, str], flags: str = "") -> str:
        for name, text in files.items():
            (self.source / name).parent.mkdir(exist_ok=True)
            (self.source / name).write_text(text)
        self.git("add .")
        self.git(f"commit -m change {flags}")
        self.git(f"push --force {self.url.replace('//', f'//{USER}:{PASSWORD}@')} main")
        return self.git("rev-parse HEAD")

    def list_follows(self, app: str = "") -> tuple[FollowStatus, ...]:
        return Workflow(call_method)(self.admin, LIST_FOLLOWS, ListFollowsRequest(stack=app)).follows

    def wait(self, condition: Callable[[FollowStatus], object], app: str = "shop") -> FollowStatus:
        wait_until(lambda: condition(self.list_follows(app)[0]), f"the follower of {app} has progressed", 120)
        return self.list_follows(app)[0]

    def expect(self, commit: str, state: str = "deployed", app: str = "shop") -> FollowStatus:
        status = self.wait(lambda x: x.commit == commit and x.state in {"deployed", "failed", "retrying"}, app)
        assert status.state == state, status
        return status

    def replace_follower(self, command: str) -> None:
        """Run a command that replaces the follower's task, and wait until the new task has polled."""
        service = self.list_follows("shop")[0].service
        old = {each.id for each in self.admin.services.tasks(service)}
        self.run(command.format(service))
        wait_until(lambda: {x.id for x in self.admin.services.tasks(service)} - old, "the task is replaced", 60)
        replaced_at = time.time()
        self.wait(lambda status: status.polled_at > replaced_at)

    def unfollow_all(self) -> None:
        for each in self.list_follows():
            for line in ("git logs", "why", "git unfollow --force"):
                self.run(f"{line} {each.app}", code=None)


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    download_runtime(Engine.POSTGRES, 18)
    with (
        build_cluster(tmp_path, environment={"GIT_SSL_CAINFO": str(tmp_path / "gitea" / CERTIFICATE)}) as nodes,
        run_gitea(tmp_path / "gitea", nodes.hosts, 1, f"{nodes.address} {HOOKS}") as gitea,
        nodes.node.client() as admin,
    ):
        shop = Shop(tmp_path, nodes, gitea, admin)
        yield shop
        shop.unfollow_all()
        shop.cluster.stop_tasks()
        shop.run("db rm --force --confirm shop_db shop_db", code=None)


def hand_over(shop: Shop, token: str) -> None:
    commit = shop.push({"stack.yaml": STACK, "app.py": APP, "version": "v1", "site/index.html": "manual"})
    shop.run("deploy --stable=0s")
    shop.cluster.sql("shop_db", "create table orders as select 42")
    follow, servers = f"git follow shop {shop.url} --token-file -", shop.admin.services.tasks("shop_db")
    assert "rejected the token" in shop.run(follow, stdin="0" * 40, code=None)
    assert (shop.list_follows(), shop.admin.users.list(), len(shop.admin.releases.list("shop"))) == ((), (), 1)
    with visiting(shop.cluster, f"http://{shop.nodes.address}:8080/") as pages:
        assert "follows main" in shop.run(follow, stdin=token)
        shop.expect(commit)
    assert pages.keys() == {"v1"}
    probe = 'test -n "$HTTPS_PROXY" && ! grep -q PRIVATE "$GIT_SSL_CAINFO"'
    shop.cluster.swarmctl("exec", shop.list_follows()[0].service, "sh", "-c", probe)
    assert [each.id for each in servers] == [each.id for each in shop.admin.services.tasks("shop_db")]
    assert "has no branch 'mian'" in shop.run(f"git follow shop {shop.url} --branch mian", code=None)


def check_build_cannot_reach_database(shop: Shop) -> None:
    script = "import os, socket; print(socket.gethostbyname(os.environ['PGHOST']), os.environ['PGPORT'])"
    address, port = shop.cluster.swarmctl("exec", "shop_web", "python3", "-c", script).stdout.split()
    reachable = shop.gitea.url.removeprefix("https://")
    targets = " ".join(f"{each}:{port}" for each in (address, shop.nodes.address, "127.0.0.1"))
    (shop.source / "connect.py").write_text(CONNECT)
    (shop.source / "Procfile").write_text(f'build: echo "reached [$(python3 connect.py {targets} {reachable})]"; false')
    assert f"reached [{reachable}]" in shop.run("deploy --build cluster", code=1)
    shop.git("clean --force")


def push_quickly(shop: Shop) -> None:
    commits, pushed_at = [shop.push({"version": "v2"})], time.time()
    shop.wait(lambda status: (status.commit, status.state) == (commits[0], "deploying"))
    assert time.time() - pushed_at < 60
    commits += (shop.push({"version": f"v{number}"}) for number in range(3, 7))
    shop.expect(commits[-1])
    assert shop.nodes.get(8080) == "v6"
    assert json.loads(shop.run("app info shop --json"))["follow"]["commit"] == commits[-1]


def add_webhook_and_roll_back(shop: Shop) -> None:
    shop.admin.secrets.create(SecretSpec(annotations=Annotations(name=f"{HOOKS}.tls"), data=web_certificate(HOOKS)))
    shop.run(f"stack rollback --stable=0s --to {shop.admin.releases.list('shop')[-2].number} shop")
    page, count = shop.nodes.get(8080), len(shop.admin.releases.list("shop"))
    shop.replace_follower(f"git follow shop {shop.url} --webhook {HOOKS}")
    assert (shop.list_follows()[0].state, len(shop.admin.releases.list("shop"))) == ("replaced", count)
    assert shop.nodes.get(8080) == page != "v6"
    secret = shop.printed.split("Secret: ")[1].split()[0]
    shop.admin.services.wait(shop.list_follows()[0].service)
    config = {"url": shop.list_follows()[0].webhook, "content_type": "json", "secret": secret}
    shop.gitea.call("POST", f"repos/{USER}/shop/hooks", type="gitea", active=True, events=["push"], config=config)

    commit = shop.push({"version": "v7"}, "--amend")
    wait_until(lambda: shop.admin.releases.list("shop")[-1].commit == commit, "the release has started", 120)
    shop.replace_follower("service update --detach --force {}")
    shop.expect(commit)
    assert (shop.nodes.get(8080), len(shop.admin.releases.list("shop"))) == ("v7", count + 1)
    assert "received a webhook" in shop.run("git logs shop")


def break_commit_and_token(shop: Shop, alerts: list[str]) -> None:
    commit = shop.push({"stack.yaml": STACK + "    volumes: ['/etc:/host']\n"})
    error = shop.expect(commit, "failed").error
    for line in ("why shop", "app info shop", "git ls"):
        output = shop.run(line, code=None)
        assert all(each in output for each in (commit[:7], error, " ago"))
    shop.gitea.call("DELETE", f"users/{USER}/tokens/first")
    shop.gitea.call("POST", f"repos/{USER}/shop/hooks/1/tests")
    shop.replace_follower("cluster rotate-ca")
    wait_until(lambda: any("rejected the token" in each for each in alerts), "the token has an alert", 120)
    shop.run(f"git follow shop {shop.url} --token-file -", stdin=shop.gitea.create_token("second"))
    assert [sum(text in each for each in alerts) for text in (commit[:7], "rejected the token")] == [1, 1], alerts
    assert shop.run("git logs shop").count(f"deploying {commit}") == 1
    assert (shop.nodes.get(8080), shop.cluster.sql("shop_db", "table orders")) == ("v7", "42")


def follow_new_application(shop: Shop, token: str) -> None:
    shop.run(f"git follow manual {shop.url} --path site --token-file -", stdin=token)
    shop.expect(shop.git("rev-parse HEAD"), app="manual")
    assert shop.nodes.get(shop.admin.services.get("manual_web").endpoint.ports[0].published_port) == "manual"
    shop.run("stack rm manual")
    wait_until(lambda: len(shop.admin.users.list()) == len(shop.list_follows()) == 1, "its follower is removed")


def test_git_follow_deploys_private_repository(shop: Shop) -> None:
    token = shop.gitea.create_token("first")
    hand_over(shop, token)
    check_build_cannot_reach_database(shop)
    follow_new_application(shop, token)
    push_quickly(shop)
    add_webhook_and_roll_back(shop)
    with ExitStack() as stack, enter_host(shop.nodes.hosts, 0) as host:
        port, alerts = host.submit(stack.enter_context, hook()).result()
        shop.run(f"alert create team --to http://127.0.0.1:{port}/ --format slack --after 0s --stack shop")
        break_commit_and_token(shop, alerts)
    stored = shop.admin.services.list(), shop.admin.resources.list()
    assert token not in f"{shop.printed}{stored}{shop.nodes.node.lines}"
    shop.run("git unfollow shop")
    assert not shop.admin.users.list()


def test_suggested_firewall_rule_admits_follower(shop: Shop) -> None:
    def run(script: str) -> str:
        return shop.cluster.run(("sh", "-ec", script)).stdout

    for rule in ("-i lo -j ACCEPT", "-m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT"):
        run(f"iptables -A INPUT {rule}")
    run("iptables -A INPUT -p tcp --dport 4242; iptables -P INPUT DROP")  # The rule only counts packets.
    commit, token = shop.push({"index.html": "manual"}), shop.gitea.create_token("read")
    wait_until(lambda: any(list_firewall_hints(shop.admin.nodes.list())), "the node reports its firewall", 90)
    (hint,) = list_firewall_hints(shop.admin.nodes.list())
    with ThreadPoolExecutor() as pool:
        following = pool.submit(shop.run, f"git follow shop {shop.url} --token-file -", stdin=token)
        wait_until(lambda: "4242 -c 0 0" not in run("iptables -vS INPUT"), "the follower is blocked", 60)
        run(hint.split("`")[1])
        assert "follows main" in following.result()
    shop.expect(commit)
