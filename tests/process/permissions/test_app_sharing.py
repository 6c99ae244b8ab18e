"""Shares an admin's application on real nodes, while a visitor requests a page that queries its databases."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from swarmbus.features.databases.records import Engine
from tests.support.nodes.database_cluster import MARKS, DatabaseCluster, database_cluster
from tests.support.third_party.database_runtimes import download_runtime

pytestmark = MARKS

STACK = """
name: blog
services:
  db: {x-database: postgres}
  release:
    x-driver: process
    build: .
    command: python3 app.py INCR migrations
    deploy: {mode: replicated-job, restart_policy: {condition: none}}
  web:
    x-driver: process
    build: .
    command: python3 app.py
    ports: ["80"]
    volumes: ["data:/data"]
    depends_on: {db: {condition: service_healthy}, release: {condition: service_completed_successfully}}
    healthcheck: {test: [TCP, "80"], interval: 1s, start_period: 60s}
    deploy: {placement: {constraints: [node.hostname==n2]}, update_config: {order: start-first, monitor: 1s}}
volumes: {data: {x-pin: false}}  # With a pinned volume, the old task would stop first.
"""
APP = r"""
import http.server, os, socket, sys, urllib.parse
def query(command):
    url = urllib.parse.urlsplit(os.environ["REDIS_URL"])
    with socket.create_connection((url.hostname, url.port), 30) as connection:
        connection.sendall(f"AUTH {url.password}\r\n{command}\r\nQUIT\r\n".encode())
        return connection.makefile().read().split()[-2]
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        socket.create_connection((os.environ["PGHOST"], int(os.environ["PGPORT"])), 30).close()
        page = f"{open('version').read()} {os.environ['COLOR']} {query('GET migrations')}"
        self.send_response(200)
        self.end_headers()
        self.wfile.write(page.encode())
if sys.argv[1:]:
    query(" ".join(sys.argv[1:]))
elif os.path.exists("/data/needs-host") and not os.path.exists("/var/lib"):
    sys.exit("the host's files are missing")
else:
    http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
VISITOR = """
import collections, json, select, sys, urllib.request as request
pages = collections.Counter()
while not pages or not select.select([0], [], [], 0.05)[0]:
    try:
        pages[request.build_opener(request.ProxyHandler({})).open(sys.argv[1], timeout=30).read().decode()] += 1
    except OSError as error:
        pages[repr(error)] += 1
print(json.dumps(pages))
"""
HINT = "swarmctl app share blog"


@contextmanager
def visiting(cluster: DatabaseCluster, url: str) -> Iterator[dict[str, int]]:
    """Request a page continuously. Afterward, the result has the count of each response or error."""
    command, pages = (*cluster.hosts.wrapper(0), sys.executable, "-c", VISITOR, url), dict[str, int]()
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as visitor:
        yield pages
        pages.update(json.loads(visitor.communicate()[0]))


def test_app_share_gives_operators_application_without_failed_request(tmp_path: Path) -> None:
    source = tmp_path / "blog"
    source.mkdir()
    (source / "stack.yaml").write_text(STACK.replace("build: .", "build: .\n    isolation: process"))
    (source / "app.py").write_text(APP)
    download_runtime(Engine.POSTGRES, 18)
    download_runtime(Engine.VALKEY, 9)
    with database_cluster(tmp_path, 2) as cluster, cluster.manager.client() as admin:

        def run(line: str, user: str = "", code: int = 0) -> str:
            done = cluster.swarmctl(*line.split(), user=user, code=code, cwd=source)
            return done.stdout + done.stderr

        def deploy(version: str, user: str = "") -> str:
            (source / "version").write_text(version)
            return run("deploy --stable=0s", user)

        def get_page() -> str:
            return next(iter(json.loads(cluster.run((sys.executable, "-c", VISITOR, url)).stdout)))

        for line in ("db create cache --engine valkey", "db attach cache blog", "env set blog COLOR=red"):
            run(line)
        deploy("v1")
        (source / "stack.yaml").write_text(STACK)
        deploy("v2")
        url = f"http://{cluster.hosts.address(0)}:{admin.services.get('blog_web').endpoint.ports[0].published_port}/"
        servers = {each.id for name in ("blog_db", "cache") for each in admin.services.tasks(name)}
        assert HINT in run(f"user create ci --role operator --stack blog --output {cluster.get_socket('ci')}")
        for line in ("deploy", "run blog true", "env set blog A=b", "db connect blog_db"):
            assert HINT in run(line, "ci", code=7)

        with visiting(cluster, url) as pages:
            run("exec blog_web touch /data/needs-host")
            assert "blog is not shared" in run("app share blog --stable=0s", code=1)
            run("exec blog_web mv /data/needs-host /data/kept")
            assert "is now shared" in run("app share blog --stable=0s")
        assert pages.keys() == {"v2 red 2"}, "no request fails, and the migration doesn't run again"
        assert servers == {each.id for name in ("blog_db", "cache") for each in admin.services.tasks(name)}

        source = shutil.move(source, tmp_path / "clone")
        run("run blog mv /data/kept /data/moved", "ci")
        assert cluster.sql("blog_db", "select current_user", user="ci") == "app"
        assert run("db connect cache get migrations", "ci").startswith("2\n")
        run("exec blog_db true", "ci", code=7)
        assert "uploading" not in deploy("v2", "ci")
        assert "nothing to do" in run("deploy --dry-run", "ci")
        run("stack rollback --stable=0s --to 1 blog", "ci")
        assert get_page() == "v1 red 2"
        run("stack rollback --stable=0s --to 2 blog")
        deploy("v3")
        run("env set --stable=0s blog COLOR=blue", "ci")
        assert get_page().startswith("v3 blue")
        assert "already shared" in run("app share blog")
