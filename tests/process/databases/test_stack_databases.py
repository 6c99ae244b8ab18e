"""Deploys stacks with databases to a real node with a container engine and overlay networks."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from swarmbus.features.databases.records import Engine
from swarmbus.kit.model.objects import Service
from tests.support.nodes.database_cluster import MARKS, DatabaseCluster, database_cluster
from tests.support.third_party import docker_engine
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.waiting import wait_until

pytestmark = MARKS

QUICK = "stop_signal: SIGKILL, deploy: {update_config: {monitor: 0s}}"
CONTAINER = f"image: {docker_engine.IMAGE}, {QUICK}"
PROCESS = f"x-driver: process, command: sleep 100000, {QUICK}"
VALKEY_CLIENT = """
import os, socket, sys, urllib.parse
url = urllib.parse.urlsplit(os.environ["REDIS_URL"])
with socket.create_connection((url.hostname, url.port), 30) as connection:
    connection.sendall(f"AUTH {url.password}\\r\\n{' '.join(sys.argv[1:])}\\r\\nQUIT\\r\\n".encode())
    reply = connection.makefile().read().split()[1:-1]
print(reply[-1])
sys.exit(reply[0].startswith("-"))
"""
DASHBOARD_CLIENT = """
import http.client, socket, sys
connection = http.client.HTTPConnection("localhost")
connection.sock = socket.socket(socket.AF_UNIX)
connection.sock.connect(sys.argv[1])
connection.request("POST", "/ui/stack/deploy", sys.stdin.read(), {"Content-Type": "application/json"})
print(connection.getresponse().read().decode())
"""


class Cluster(NamedTuple):
    base: DatabaseCluster

    def run(self, *arguments: str, code: int = 0, user: str = "", data: str = "", app: str = "") -> str:
        """Run swarmctl, and return its standard output followed by its standard error."""
        done = self.base.swarmctl(*arguments, code=code, user=user, stdin=data, cwd=self.base.directory / app)
        return done.stdout + done.stderr

    def deploy(self, stack: str, services: str, *flags: str, code: int = 0, user: str = "") -> str:
        arguments = ("stack", "deploy", "-c", "-", "--resolve-image=never", "--stable=0s", *flags, stack)
        return self.run(*arguments, data=f"services: {{{services}}}", code=code, user=user)

    def plan(self, stack: str, services: str, *flags: str, code: int = 0, user: str = "") -> str:
        arguments = ("stack", "plan", "-c", "-", "--resolve-image=never", *flags, stack)
        return self.run(*arguments, data=f"services: {{{services}}}", code=code, user=user)

    def read_environment(self, service: str) -> dict[str, str]:
        return dict(line.partition("=")[::2] for line in self.run("exec", service, "env").splitlines())

    def list_services(self, start: str) -> dict[str, Service]:
        with self.base.manager.client() as client:
            return {each.name: each for each in client.services.list() if each.name.startswith(start)}

    def write_app(self, name: str, version: str = "1") -> str:
        """Write an application whose release job counts its runs in Valkey."""
        directory = self.base.directory / name
        directory.mkdir(exist_ok=True)
        (directory / "client.py").write_text(VALKEY_CLIENT)
        (directory / "version").write_text(version)
        job = "x-driver: process, build: ., command: python3 client.py INCR runs"
        (directory / "stack.yaml").write_text(
            f"name: {name}\nservices:\n"
            f"  release: {{{job}, deploy: {{mode: replicated-job, restart_policy: {{condition: none}}}}}}\n"
            f"  worker: {{{PROCESS}, build: .}}\n"
        )
        return name


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with database_cluster(tmp_path_factory.mktemp("stacks"), has_docker=True) as base:
        download_runtime(Engine.POSTGRES, 18)
        download_runtime(Engine.VALKEY, 9)
        for stack in ("team", "shared"):
            base.add_user(stack, "operator", stack)
        base.add_user("reader", "viewer")
        yield Cluster(base)


def test_stack_database_serves_containers_and_processes_and_outlives_stack(cluster: Cluster) -> None:
    migrate = "nc -w 30 $$PGHOST $$PGPORT </dev/null"
    application = (
        f"web: {{{CONTAINER}, depends_on: [db]}}, worker: {{{PROCESS}, depends_on: {{db: {{condition: service_healthy}}}}}},"
        f"release: {{image: {docker_engine.IMAGE}, command: [sh, -c, '{migrate}'], depends_on: [db],"
        " deploy: {mode: replicated-job, restart_policy: {condition: none}}}"
    )
    file = f"{application}, db: {{x-database: {{engine: 'postgres:18', extensions: [vector]}}}}"
    assert "+ create database shop_db: postgres:18" in cluster.plan("shop", file, user="reader")
    assert not cluster.list_services("shop_")
    cluster.deploy("shop", file)
    cluster.base.sql("shop_db", "CREATE TABLE orders AS SELECT '[1,2]'::vector AS kept")

    url = cluster.run("db", "url", "shop_db").split()[0]
    web, worker = cluster.read_environment("shop_web"), cluster.read_environment("shop_worker")
    assert worker["DATABASE_URL"] == url
    assert web["DATABASE_URL"] == f"postgresql://app:{worker['PGPASSWORD']}@shop-db.8023470e.internal:5432/app"
    services = cluster.list_services("shop_")
    assert len(services["shop_web"].spec.task.networks) == 2
    assert not services["shop_web"].spec.depends_on
    assert worker["PGPASSWORD"] not in str(services)
    assert web["DATABASE_URL"] in cluster.run("run", "--process", "web", "shop", "--", "env")
    assert "database shop_db (depends_on) sets DATABASE_URL" in cluster.run("env", "ls", "shop")
    assert "nothing to do" in cluster.plan("shop", file, "--exit-code")

    assert "db upgrade" in cluster.plan("shop", file.replace(":18", ":17"), code=1)
    renamed = f"web: {{{CONTAINER}, depends_on: [pg]}}, pg: {{x-database: postgres}}"
    assert "name: db" in cluster.deploy("shop", renamed, "--prune", code=1)
    cluster.deploy("shop", f"web: {{{CONTAINER}}}", "--prune")
    assert "DATABASE_URL" not in cluster.read_environment("shop_web")
    cluster.run("stack", "rollback", "--stable=0s", "shop")
    assert cluster.read_environment("shop_web")["DATABASE_URL"] == web["DATABASE_URL"]

    cluster.run("stack", "rm", "shop")
    assert cluster.list_services("shop_").keys() == {"shop_db", "shop_db-archiver"}
    # The new database is first in the file, and still doesn't get DATABASE_URL.
    again = (
        f"web: {{{CONTAINER}, depends_on: [logs, pg]}}, logs: {{x-database: postgres}},"
        "pg: {x-database: {engine: postgres, name: db}}"
    )
    (step,) = json.JSONDecoder().raw_decode(cluster.plan("shop", again, "--json"))[0]["steps"]
    urls = {each.partition("=")[0]: each for each in step["spec"]["task"]["container"]["env"]}
    assert urls["DATABASE_URL"].endswith("@shop-db.8023470e.internal:5432/app")
    assert urls["LOGS_URL"].endswith("@shop-logs.eee1ff47.internal:5432/app")
    cluster.deploy("shop", renamed.replace("postgres", "{engine: postgres, name: db}"))
    assert cluster.read_environment("shop_web")["DATABASE_URL"] == web["DATABASE_URL"]
    assert cluster.base.sql("shop_db", "SELECT kept FROM orders") == "[1,2]"
    assert cluster.list_services("shop_")["shop_db"].spec_version == services["shop_db"].spec_version

    cluster.run("db", "stop", "shop_db")
    assert "db start shop_db" in cluster.deploy("shop", file, code=1)


def test_attached_database_persists_and_preview_gets_its_own(cluster: Cluster) -> None:
    app = cluster.write_app("blog")
    cluster.run("db", "create", "blog-cache", "--engine", "valkey", "--attach", "blog", "--env", "CACHE_PASS")
    assert "sets REDIS_URL, CACHE_PASS from the next deployment" in cluster.run("env", "ls", "blog")
    cluster.run("deploy", "--stable=0s", app=app)
    url = cluster.read_environment("blog_worker")["REDIS_URL"]

    def read_runs(name: str) -> str:
        return cluster.run("run", name, "--", "python3", "client.py", "GET", "runs").split()[0]

    cluster.run("deploy", "--stable=0s", app=cluster.write_app("blog", "2"))
    assert read_runs("blog") == "2"

    assert "create database blog-pr_blog-cache" in cluster.run(
        "deploy", "--stable=0s", "--name=blog-pr", "--ttl=1h", app=app
    )
    cluster.run("deploy", "--stable=0s", "--name=blog-pr", "--ttl=1h", "--prune", app=app)
    assert (read_runs("blog-pr"), read_runs("blog")) == ("1", "2")
    preview = cluster.read_environment("blog-pr_worker")
    assert f":{preview['CACHE_PASS']}@" in preview["REDIS_URL"] != url
    assert "never gets the permanent database" in cluster.run("db", "attach", "blog-cache", "blog-pr", code=1)
    cluster.run("stack", "rm", "blog-pr")
    wait_until(lambda: not cluster.list_services("blog-pr"), "the preview's database is removed")
    wait_until(lambda: "blog-pr" not in cluster.run("volume", "ls"), "the preview's volume is removed")

    # The release job fails without the database, so the release restores the attachment.
    cluster.run("db", "detach", "--stable=0s", "blog-cache", "blog", code=1)
    assert "blog-cache (attached by command) sets REDIS_URL, CACHE_PASS in" in cluster.run("env", "ls", "blog")
    cluster.run("db", "attach", "--stable=0s", "blog-cache", "blog", "--env", 'TEXT={{secret "a"}}{{name}}')
    cluster.run("db", "attach", "--stable=0s", "--as", "QUEUE", "blog-cache", "blog_worker")
    cluster.run("stack", "rollback", "--stable=0s", "--to", "1", "blog")
    variables = cluster.read_environment("blog_worker")
    assert (variables["REDIS_URL"], variables["QUEUE_URL"]) == (url, url)
    assert f":{variables['CACHE_PASS']}@" in url
    assert variables["TEXT"] == '{{secret "a"}}{0}'
    cluster.run("env", "set", "--stable=0s", "blog", "QUEUE_URL=own")
    assert cluster.read_environment("blog_worker")["QUEUE_URL"] == "own"
    assert json.loads(cluster.base.swarmctl("env", "ls", "--json", "blog").stdout) == {"QUEUE_URL": "own"}

    cluster.run(
        "service", "create", "--name", "single", "--stop-signal=SIGKILL", "--no-resolve-image", docker_engine.IMAGE
    )
    before = cluster.list_services("single")["single"].spec
    cluster.run("db", "attach", "blog-cache", "single", "--env", "CACHE_HOST")
    variables = cluster.read_environment("single")
    assert variables["REDIS_URL"].endswith("@blog-cache:6379")
    assert variables["CACHE_HOST"] == "blog-cache"
    cluster.run("db", "detach", "blog-cache", "single")
    assert cluster.list_services("single")["single"].spec == before


def test_operator_deploys_only_databases_of_own_stack(cluster: Cluster) -> None:
    file = f"web: {{{CONTAINER}, depends_on: [cache]}}, cache: {{x-database: valkey}}"
    cluster.deploy("team", file, user="team")
    assert cluster.list_services("team_")["team_cache"].spec.task.container.isolation == "confined"
    ping = 'u=${REDIS_URL#*default:}; printf "AUTH ${u%@*}\\r\\nPING\\r\\nQUIT\\r\\n" | nc team_cache 6379'
    assert "+PONG" in cluster.run("exec", "team_web", "sh", "-c", ping, user="team")

    cluster.deploy("shared", file)
    version = cluster.list_services("shared_")["shared_cache"].spec_version
    cluster.deploy("shared", file.replace("depends_on", "environment: {A: b}, depends_on"), user="shared")
    assert cluster.list_services("shared_")["shared_cache"].spec_version == version
    public = file.replace("valkey", "{engine: valkey, public: true}")
    assert "only an admin can change" in cluster.deploy("shared", public, user="shared", code=7)

    assert "not found" in cluster.run("db", "attach", "shared_cache", "team", user="team", code=3)
    cluster.run("db", "attach", "team_cache", "shared", user="team", code=7)
    assert "team_cache" not in cluster.run("env", "ls", "shared")

    # An operator's deployment keeps what an admin attached, although the operator can't see that database.
    cluster.run("db", "attach", "--stable=0s", "shared_cache", "team")
    cluster.deploy("team", file.replace("depends_on", "environment: {A: b}, depends_on"), user="team")
    variables = cluster.read_environment("team_web")
    assert variables["REDIS_URL"].endswith("@team-cache.d5baa8a8.internal:6379")
    assert variables["SHARED_CACHE_URL"].endswith("@shared-cache.6272de53.internal:6379")
    cluster.run("db", "detach", "--stable=0s", "shared_cache", "team")
    assert "SHARED_CACHE_URL" not in cluster.read_environment("team_web")


def test_dashboard_deploys_stack_that_has_only_database(cluster: Cluster) -> None:
    options = cluster.base.manager._options
    socket = options[options.index("--listen-http") + 1].removeprefix("unix://")
    body = json.dumps({"stack": "alone", "file": "services: {cache: {x-database: valkey}}"})

    def deploy() -> bool:
        reply = cluster.base.run((sys.executable, "-c", DASHBOARD_CLIENT, socket), stdin=body).stdout
        assert "said" in json.loads(reply) or "took too long" in reply, reply
        return "took too long" not in reply

    wait_until(deploy, "a deployment finishes within the dashboard's time limit", 180)
    assert "PONG" in cluster.run("db", "connect", "alone_cache", "PING")
