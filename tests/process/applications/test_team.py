"""An admin, an operator, and a CI job run a Django application, with one command for each daily task."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from swarmbus.features.databases.records import Engine
from tests.process.applications.test_django_example import WHEELS
from tests.support.clients.shop_orders import PAUSE_S, request
from tests.support.nodes.database_cluster import DatabaseCluster, database_cluster
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.paths import ROOT
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.third_party.pebble import Pebble, pebble
from tests.support.third_party.python_trees import INTERPRETER, NATIVE_ARCH, full_version
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.system, pytest.mark.netns, pytest.mark.timeout(1200)]
SITE = "blog.example.org"
LAPTOP = 1
ROUTINE_LINES_MAX = 6


def git(directory: Path, *arguments: str) -> None:
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.org")
    subprocess.run(("git", *identity, *arguments), cwd=directory, check=True, capture_output=True)


def create_repository(directory: Path) -> None:
    files = yaml.safe_load((ROOT / "tests/reference/blog.yaml").read_text())
    for name, text in (files | {".python-version": full_version()}).items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    git(directory, "init")
    git(directory, "add", ".")
    git(directory, "commit", "-m", "Start the blog")


class Member:
    """A user with their own home directory and clone. The admin's name is empty."""

    def __init__(self, cluster: DatabaseCluster, user: str, clone: str = "blog") -> None:
        home = cluster.directory / f"home-{user}"
        self.clone = home / clone
        git(cluster.directory, "clone", "repository", str(self.clone))
        git(self.clone, "remote", "set-url", "origin", "https://git.example.org/team/blog.git")
        self._command = (*cluster.hosts.wrapper(LAPTOP), *SWARMCTL, "-s", cluster.get_socket(user))
        self._environment = clean_environment() | {
            "HOME": str(home),
            "UV_PYTHON_INSTALL_DIR": str(cluster.directory / "interpreters"),
            "UV_PYTHON_DOWNLOADS": "never",
            "UV_OFFLINE": "1",
            "UV_FIND_LINKS": str(WHEELS),
        }

    def start(self, arguments: str, output=subprocess.PIPE) -> subprocess.Popen[str]:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": subprocess.STDOUT}
        command = (*self._command, *shlex.split(arguments))
        return subprocess.Popen(command, cwd=self.clone, env=self._environment, text=True, **streams)

    def run(self, arguments: str, code: int | None = 0) -> str:
        """Return a command's output. A ``code`` of None accepts any failure."""
        started_at = time.monotonic()
        with self.start(arguments) as process:
            try:
                output = process.communicate(timeout=scaled(300))[0]
            finally:
                process.kill()
        sys.stdout.write(f"$ {arguments}  # {time.monotonic() - started_at:.0f} s\n{output}")
        sys.stdout.flush()
        assert process.returncode != 0 if code is None else process.returncode == code, output
        return output

    def commit(self, old: str, new: str, message: str) -> None:
        views = self.clone / "config/urls.py"
        views.write_text(views.read_text().replace(old, new))
        git(self.clone, "commit", "-am", message)

    def read_info(self) -> dict:
        output = self.run("app info --json")
        return json.loads(output[output.index("{") :])


@contextmanager
def expect_no_failed_request(curl: tuple[str, ...], url: str) -> Iterator[None]:
    pages, stopping = [], threading.Event()

    def visit() -> None:
        while not stopping.wait(PAUSE_S):
            pages.append(request(curl, url))

    thread = threading.Thread(target=visit)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()
    assert pages
    assert pages.count(None) == 0


def change_code_and_settings(teammate: Member, job: Member, curl: tuple[str, ...], url: str) -> None:
    teammate.run("app scale web=2")
    job.commit("v1", "v2", "Show the second version")
    job.run("deploy")
    info = teammate.read_info()
    assert (info["commit_message"], info["url"]) == ("Show the second version", url)
    assert {each["name"]: each["desired"] for each in info["processes"]}["web"] == 2
    teammate.run("env set GREETING=bad")
    assert request(curl, url) == "v2 bad posts=1\n"
    teammate.run("deploy --rollback")
    assert request(curl, url) == "v2 None posts=1\n"
    job.commit("count()", "cuont()", "Make a typo")
    assert "cuont" in job.run(f"deploy --timeout {scaled(15):.0f}s", code=None)
    teammate.run("app restart")


def inspect_application(teammate: Member, curl: tuple[str, ...], url: str) -> None:
    assert url in teammate.run("app ls")
    assert url in teammate.run("app open")
    assert "worker tick" in teammate.run("logs --tail 50")
    assert "blog_web" in teammate.run("stats --no-stream")
    assert "SECRET_KEY" in teammate.run("env ls")
    assert "[X] 0001_initial" in teammate.run("run python manage.py showmigrations posts")
    assert "hello" in teammate.run("db connect blog_db -c 'select text from posts_post'")
    log = teammate.clone.parent / "requests.log"
    with log.open("w") as output, teammate.start("logs --requests --follow", output) as process:
        try:
            wait_until(lambda: not request(curl, f"{url}/missing") and "/missing" in log.read_text(), log.read_text)
        finally:
            process.terminate()


def add_domain(cluster: DatabaseCluster, acme: Pebble, teammate: Member, curl: tuple[str, ...]) -> None:
    root = cluster.directory / "root.pem"
    root.write_text(request(curl, "--insecure", f"{acme.management}/roots/0") or "")
    visitor = (*curl, "--cacert", str(root), "--resolve", f"{SITE}:443:{cluster.hosts.address(0)}")
    teammate.run(f"app domain add {SITE}")
    wait_until(lambda: request(visitor, f"https://{SITE}/"), "the site has its certificate", 60)


def test_team_with_one_admin_runs_application(tmp_path: Path) -> None:
    if INTERPRETER is None or not WHEELS.is_dir():
        pytest.skip("run `make test-deps` for Python and Django's wheels")
    download_runtime(Engine.POSTGRES, 18)
    interpreter = tmp_path / f"interpreters/cpython-{full_version()}-linux-{NATIVE_ARCH}-gnu"
    shutil.copytree(INTERPRETER, interpreter, symlinks=True)
    create_repository(tmp_path / "repository")
    with database_cluster(
        tmp_path, spare_hosts=1, environment={"SSL_CERT_FILE": str(tmp_path / "pebble.pem")}
    ) as cluster:
        hosts, curl = cluster.hosts, (*cluster.hosts.wrapper(LAPTOP), "curl")
        owner, teammate, job = Member(cluster, ""), Member(cluster, "teammate"), Member(cluster, "ci", "workspace")
        owner.run("deploy --setup")
        url = owner.read_info()["url"]
        assert request(curl, "--data", "hello", url) == "v1 None posts=1\n"
        for user in ("teammate", "ci"):
            access = f"--role operator --stack blog --stack blog-staging --output {cluster.get_socket(user)}"
            assert "app share" not in owner.run(f"user create {user} {access}")
        with expect_no_failed_request(curl, url):
            change_code_and_settings(teammate, job, curl, url)
            inspect_application(teammate, curl, url)
            owner.commit("v1", "v2.1", "Show a minor version")
            # The release job still has the image of the failed version, so its change takes a separate line.
            assert len(owner.run("deploy").splitlines()) <= ROUTINE_LINES_MAX + 1
            teammate.commit("v1", "v3", "Show the third version")
            teammate.run("deploy --name blog-staging --setup")
            job.run("app promote blog-staging --to blog")
        assert request(curl, url) == "v3 None posts=1\n"
        teammate.run("app maintenance on")
        assert request(curl, url) is None
        teammate.run("app maintenance off")
        assert request(curl, url) == "v3 None posts=1\n"
        # This comes last, because the certificate closes the generated port.
        with pebble(tmp_path, host=hosts.address(LAPTOP), resolve_to=hosts.address(0), wrapper=curl[:-1]) as acme:
            owner.run(f"cluster update --acme-directory {acme.directory}")
            add_domain(cluster, acme, teammate, curl)
