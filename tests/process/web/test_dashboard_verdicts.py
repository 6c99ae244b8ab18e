"""Compares each page's verdict with the commands' output, for a set of faults in an in-memory cluster."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import chain
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock
from urllib.parse import quote

import pytest
from msgspec.structs import replace
from playwright.sync_api import Browser, Page, expect

from swarmbus import Client, DeployFailed
from swarmbus.client.blocking import LoopThread
from swarmbus.features.databases.core.definitions import build_instance
from swarmbus.features.databases.core.specs import References, list_secret_files
from swarmbus.features.databases.records import Database, Engine
from swarmbus.features.recovery.controller import StateUploadController
from swarmbus.features.recovery.core.settings import find_settings, get_status
from swarmbus.features.recovery.kit_file import read_kit
from swarmbus.features.recovery.records import UploadStatus
from swarmbus.features.recovery.workflows import enable
from swarmbus.features.recovery.workflows.settings import write_record
from swarmbus.features.volume_backups.system_tasks import is_cluster_job
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.objects import HeldVolume, LocalVolume, Node, NodeCertificate, Resource, SavedVolume
from swarmbus.kit.model.security.users import User, UserRole, build_user_token, encode_user_resource, hash_token
from swarmbus.kit.model.spec_edits import replace_ports
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    FileTarget,
    HttpConfig,
    IngressConfig,
    NodeSpec,
    PortConfig,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import Availability, NodeState, Role, TaskState
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.state.transaction import create
from swarmbus.operations.context import CallbackReporter, Context
from tests.shell.permissions.test_sensitive_markers import TOKENS, run_manager
from tests.shell.releases.test_releases import QUICK, Blog, render
from tests.shell.releases.test_retained_objects import run_command
from tests.support.clients.page_browser import CHROMIUM, DESKTOP, PHONE
from tests.support.fakes.app_files import skip_release_checks
from tests.support.inputs.stored_databases import put_database
from tests.support.waiting import eventually, scaled, wait_until

pytestmark = [pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)")]
KEYS = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "key"}
LABELS = {"current": "off the server as of", "copying": "being copied", "failing": "backup failing"}
DATABASE = Database(
    name="blog_db", stack="blog", engine=Engine.VALKEY, instance=build_instance("blog_db", Engine.VALKEY, 9, "0a0a"), port=30500
)  # fmt: skip


def render_app(image: str = "v1", **deploy: Any) -> str:
    web = {"image": image, "volumes": ["files:/files"], "deploy": {**QUICK, "labels": {PROGRAM: "here"}, **deploy}}
    return render({"volumes": {"files": {}}}, web=web)


def add_volume(blog: Blog, name: str) -> None:
    held = HeldVolume(name=name, made_at=1.0)
    blog.swarm.write(create(LocalVolume(id=f"worker//{name}", node_id="worker", held=held, kept=True)))


class Site:
    """The application ``blog`` behind the real web process, and an admin's page."""

    def __init__(self, browser: Browser, thread: LoopThread, blog: Blog, address: str) -> None:
        self.run, self.blog, self._browser, self._address = thread.run, blog, browser, address
        self.errors: list[str] = []
        self.page = self.open(TOKENS["admin"])

    def open(self, token: str) -> Page:
        page = self._browser.new_page()
        page.add_init_script(f"sessionStorage.setItem('swarmbus-token', '{token}')")
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.goto(self._address)
        expect(page.locator("#places a").first).to_be_attached()
        return page

    def visit(self, address: str) -> Iterator[Page]:
        """Yield the page at each size."""
        self.page.evaluate("(address) => { location.hash = address; }", f"#/{address}")
        for width, height in DESKTOP, PHONE:
            self.page.set_viewport_size({"width": width, "height": height})
            yield self.page
            self.page.wait_for_function(
                "() => document.documentElement.scrollWidth <= innerWidth && panel.scrollWidth <= innerWidth"
            )
        assert not self.errors

    def swarmctl(self, *arguments: str) -> str:
        return self.run(run_command(self.blog, *arguments))[1]

    def change(self, act: Callable[[], object]) -> None:
        self.run(eventually(lambda: act() or True))

    def add_secret(self, name: str) -> str:
        return self.run(self.blog.client.secrets.create(SecretSpec(annotations=Annotations(name=name), data=b"x"))).id

    def add_database(self) -> None:
        def write(*ops: Any) -> Any:
            return self.blog.swarm.write(*ops) or SimpleNamespace(conflict=None)

        store = SimpleNamespace(state=self.blog.state, now=time.time(), write=write)
        self.change(lambda: add_volume(self.blog, DATABASE.instance.data_volume))
        ids = {name: self.add_secret(name) for name in list_secret_files(DATABASE)}
        self.change(lambda: put_database(store, DATABASE, References(image="", secret_ids=ids)))


@pytest.fixture
def site(browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    skip_release_checks(monkeypatch)
    monkeypatch.setattr(Client, "last_log_lines", AsyncMock(return_value=()))
    # The fake agents can't run the tasks that contact a destination, so the test reports their results.
    monkeypatch.setattr(enable, "probe", AsyncMock(return_value=()))
    monkeypatch.setattr(enable, "ensure_restic_image", AsyncMock(return_value=""))
    monkeypatch.setattr(StateUploadController, "_find_target", lambda _: None)
    started, stop, tasks = [], asyncio.Event(), []

    async def serve() -> None:
        async with run_manager(tmp_path) as manager:
            certificate = NodeCertificate(public_key=b"m" * 32, not_after=4e9)
            node = Node(
                id="manager", role=Role.MANAGER, spec=NodeSpec(desired_role=Role.MANAGER), certificate=certificate
            )
            manager.swarm.write(create(node))
            await manager.swarm.start_agent("manager", drivers=())
            await manager.swarm.start_agent("worker", drivers=("fake", "process"))
            for name in "shop_web", "shop_pending":
                await manager.client.services.remove(name)
            add_volume(Blog(manager), "blog_files")
            await Blog(manager).deploy(render_app(), stable_s=0.01)
            started.append((Blog(manager), str(manager.session._base_url)))
            await stop.wait()

    async def start() -> None:
        tasks.append(asyncio.create_task(serve()))
        await eventually(lambda: started or (tasks[0].done() and tasks[0].result()))

    async def finish() -> None:
        stop.set()
        await tasks[0]

    with closing(LoopThread()) as thread:
        thread.run(start())
        try:
            yield Site(browser, thread, *started[0])
        finally:
            thread.run(finish())


def plain(text: str) -> str:
    """Return a message as the page shows it, apart from the case of its first letter."""
    return text.replace("`", "")[1:]


def check_health(site: Site, expected: str) -> None:
    """Wait until ``app ls`` and ``why`` report the fault, and compare the pages with them."""

    def read() -> tuple[str, list[Any]] | None:
        status = site.swarmctl("app", "ls", "--format", "{{.Status}}").strip()
        issues = json.loads(site.swarmctl("why", "blog", "--json"))["issues"]
        level = min((each["severity"] for each in issues if each["stack"] == "blog"), default="")
        return (status, issues) if f"{status} {level}".strip() == expected else None

    status, issues = wait_until(read, lambda: site.swarmctl("app", "ls") + site.swarmctl("why"), 10)
    for page in site.visit("stack/blog"):
        verdict, rows = page.locator("#panel .status"), page.locator("#panel .issue")
        expect(verdict).to_contain_text(re.compile(f"^{status}", re.IGNORECASE))
        level = expected.partition(" ")[2] or ("good" if status == "running" else "(done|wait)")
        expect(verdict).to_have_class(re.compile(f"status {level}"))
        assert ("healthy" in verdict.inner_text()) == (expected == "running")
        expect(rows).to_contain_text([plain(each["remedy"]) for each in issues])
        expect(rows).to_have_count(len(issues))
    issues = json.loads(site.swarmctl("why", "--json"))
    for page in site.visit(""):
        expect(page.locator("#place .issue > .name")).to_have_text([each["name"] for each in issues])
        if not issues:
            expect(page.locator("h1")).to_have_text(re.compile("healthy" if status == "running" else "^(?!.*healthy)"))


@pytest.mark.ci
def test_application_status_equals_why_and_app_ls(site: Site) -> None:
    blog, swarmctl = site.blog, site.swarmctl
    check_health(site, "running")
    # A release would send requests to this port, which the fake agents don't serve.
    port = PortConfig(target_port=80, published_port=8123, ingress=IngressConfig(http=HttpConfig(maintenance=True)))
    site.run(blog.client.services.update("blog_web", lambda spec: replace_ports(spec, (port,))))
    check_health(site, "maintenance warn")
    site.run(blog.client.services.update("blog_web", lambda spec: replace_ports(spec, ())))
    swarmctl("service", "scale", "--detach", "blog_web=0")
    check_health(site, "stopped")
    swarmctl("service", "scale", "--detach", "blog_web=1")

    deploying = site.run(blog.start_watched_release(render_app("v2", restart_policy={"condition": "none"})))
    check_health(site, "deploying")
    site.run(blog.crash("web"))
    with pytest.raises(DeployFailed):
        site.run(asyncio.wait_for(deploying, scaled(20)))
    check_health(site, "down bad")
    swarmctl("service", "update", "--detach", "--force", "blog_web")
    for page in site.visit("stack/blog"):
        expect(page.locator("#panel .status")).to_have_text("Running: release 2 failed")

    site.add_database()
    swarmctl("service", "rm", "blog_web")
    for page in site.visit("stack/blog"):
        expect(page.locator("#panel .status")).to_have_text("Nothing is deployed except blog_db")


@pytest.mark.parametrize("fault", ["crashing", "unschedulable", "node down"])
def test_failing_application_shows_issues_of_why(site: Site, fault: str) -> None:
    blog = site.blog
    if fault == "crashing":
        site.run(blog.deploy(render_app(restart_policy={"max_attempts": 1, "delay": "10ms"}), stable_s=0.01))
        for _ in range(2):
            site.run(eventually(lambda: blog.swarm.running("blog_web")))
            site.run(blog.crash("web"))
    elif fault == "unschedulable":
        site.swarmctl("service", "scale", "--detach", "blog_web=0")
        site.swarmctl("service", "update", "--detach", "--replicas=1", "--constraint-add=node.labels.a==b", "blog_web")
    else:
        site.swarmctl("cluster", "update", "--dispatcher-heartbeat", "1s")
        site.run(blog.swarm.start_agent("worker")).beats = False
        wait_until(lambda: blog.swarm.node_state("worker") is NodeState.DOWN, "the node is down", 40)
    check_health(site, "down bad")


def check_coverage(site: Site, expected: str) -> None:
    """Compare the pages with the rows and the problems that ``backup status`` prints."""
    read = partial(site.swarmctl, "backup", "status")
    text = wait_until(lambda: found if expected in (found := read()) else None, read, 10)
    rows = {
        f"{kind} {name}": LABELS.get(state, "not off the server") + ("; last copy" if state == "failing" else "")
        for kind, name, state in re.findall(r"^(state|volume|database) +(\S+) .*  (\S.*)$", text, re.MULTILINE)
    }
    problems = re.findall(r"^  (?:  hint: )?(.*)", text.partition("Failing:\n")[2].partition("\n\n")[0], re.MULTILINE)
    volume, database = (quote(f"worker//{x}", safe="") for x in ("blog_files", DATABASE.instance.data_volume))
    for address, subjects in {
        "stack/blog": ("database blog_db", "volume blog_files"),
        "database/blog_db": ("database blog_db",),
        f"volume/{database}": ("database blog_db",),
        f"volume/{volume}": ("volume blog_files",),
    }.items():
        for page in site.visit(address):
            entries = page.locator("#panel .coverage li")
            expect(entries).to_contain_text([f"{each[1:]}: {rows[each]}" for each in subjects])
            for problem in problems if "failing" in rows[subjects[0]] else ():
                expect(entries.first).to_contain_text(plain(problem))
    for page in site.visit("databases"):
        expect(page.locator("#database-list .when")).to_contain_text(rows["database blog_db"])
        page.get_by_role("button", name="New database").click()
        state = rows["state cluster"].removesuffix("; last copy").replace(LABELS["current"], "will be copied off")
        expect(page.locator("#dialog .coverage")).to_contain_text(state)
        page.keyboard.press("Escape")
    for page in site.visit("data"):
        expect(page.locator("#place .volume .when")).to_contain_text(
            [rows["database blog_db"], rows["volume blog_files"]]
        )
    for page in chain(site.visit("data"), site.visit("")):
        expect(page.locator("#place .coverage")).to_contain_text(f"The cluster: {rows['state cluster']}")
        for problem in problems:
            expect(page.locator("#place .coverage")).to_contain_text(plain(problem))


def test_backup_coverage_equals_backup_status(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    blog, kit = site.blog, tmp_path / "recovery.kit"
    site.add_database()
    check_coverage(site, "not covered")

    *_, command, key_id, key = site.page.locator("#place .coverage code").all_text_contents()
    for name in key_id, key:
        monkeypatch.setenv(name, KEYS[name])
    command = command.replace("HOST/BUCKET", "s3.example.org/copies").replace("~", str(tmp_path))
    output = site.swarmctl(*shlex.split(command)[1:], "--detach")
    assert kit.exists(), output
    assert read_kit(kit).credentials == KEYS

    async def upload(**fields: UploadStatus) -> None:
        now = UploadStatus(as_of=time.time())
        status = replace(get_status(blog.state, find_settings(blog.state)), **dict.fromkeys(("state", "images", "poll"), now) | fields)  # fmt: skip
        await write_record(Context(blog.client, CallbackReporter(None)), status)

    async def finish_jobs() -> None:
        def list_tasks() -> list[Any]:
            jobs = (each for each in blog.state.services.values() if is_cluster_job(each.spec))
            return [*(x for x in blog.state.tasks_of_service(job.id).values() if x.status.state is TaskState.RUNNING) for job in jobs]  # fmt: skip

        await eventually(lambda: len(list_tasks()) == 2)
        for task in list_tasks():
            status = replace(task.status, state=TaskState.COMPLETE, saved=(SavedVolume(id="a", at=time.time()),))
            await blog.swarm.agents["worker"].report(StatusUpdate(task_id=task.id, status=status))

    site.run(finish_jobs())
    site.run(upload())
    check_coverage(site, "current")
    site.run(upload(poll=UploadStatus(as_of=time.time(), error="dial tcp s3.example.org: connection refused")))
    check_coverage(site, "dial tcp s3.example.org")
    for token, shown in (TOKENS["viewer"], "dial tcp DESTINATION"), (TOKENS["scoped"], "ask an admin"):
        if token == TOKENS["scoped"]:
            site.swarmctl(
                "service", "create", "--detach", "--name=shop_a", "--label=com.docker.stack.namespace=shop", "a"
            )
        page = site.open(token)
        expect(page.locator("#place .coverage")).to_contain_text(shown, ignore_case=True)
        assert "example.org" not in page.content()
    site.run(upload(state=UploadStatus(as_of=time.time() - 3 * 86400)))
    check_coverage(site, "overdue")


def test_operator_is_offered_only_permitted_actions_and_node_panel_follows_drain(site: Site) -> None:
    client = site.blog.client
    site.add_secret("own")
    secret = SecretReference(
        secret_id=site.add_secret("protected"), secret_name="protected", target=FileTarget(name="a")
    )
    task = TaskSpec(driver="process", container=ContainerSpec(command=("true",), secrets=(secret,)))
    site.run(client.services.create(ServiceSpec(annotations=Annotations(name="host"), task=task)))
    site.add_database()
    token = build_user_token(key := b"o" * 32)
    user = User(name="otto", role=UserRole.OPERATOR, public_key=key, ends_at=4e9, token_digest=hash_token(token))
    site.change(lambda: site.blog.swarm.write(create(Resource(id="otto", spec=encode_user_resource(user)))))
    page = site.open(token)
    for name, offered in ("blog_web", ["Restart", "Edit"]), ("host", ["Restart"]), ("blog_db", []):
        page.evaluate("(id) => { location.hash = `#/service/${id}`; }", site.blog.state.find_service_by_name(name).id)
        expect(page.locator("#panel-title")).to_have_text(name.removeprefix("blog_"))
        expect(page.locator("#thing .do > :is(#restart, a)")).to_have_text(offered)
        expect(page.locator("#panel").get_by_role("link", name="Open a shell")).to_have_count(int(name == "blog_web"))
    script = """async () => (await (await import("/ui/api.js")).events("/ui/pictures", new AbortController().signal).next()).value"""
    assert {each["name"]: each["actions"] for each in page.evaluate(script)["secrets"]}.items() >= {"own": ["edit"], "protected": []}.items()  # fmt: skip

    page, worker = site.page, site.blog.swarm.agents["worker"]
    page.evaluate("location.hash = '#/node/worker'")
    expect(page.locator("#panel .task")).not_to_have_count(0)
    worker.auto_report = False
    site.run(client.nodes.update("worker", lambda spec: replace(spec, availability=Availability.DRAIN)))
    for _ in "draining", "drained":
        findings = json.loads(site.swarmctl("why", "worker", "--json"))["findings"]
        expect(page.locator("#panel .reasons li")).to_contain_text([plain(each["waits_for"]) for each in findings])
        expect(page.locator("#panel .reasons li")).to_have_count(len(findings))
        site.run(worker.report_progress())
