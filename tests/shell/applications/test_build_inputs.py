"""A change to a variable that a build compiles in rebuilds the application, or changes nothing."""

from __future__ import annotations

import asyncio
import contextvars
import hashlib
import io
import json
import re
import shlex
import tarfile
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import chdir, nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus import deploy_directory
from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.parser import CommandParser
from swarmbus.client.releases import Releases
from swarmbus.features.applications import source_builds, stack_builds
from swarmbus.features.applications.cli import env
from swarmbus.features.applications.cli.app import domain, promote
from swarmbus.features.applications.cli.push import Push
from swarmbus.features.applications.cluster_builds.dockerfile import client as dockerfile_client
from swarmbus.features.applications.workflows import variable_edits
from swarmbus.features.applications.workflows.build_inputs import NeedsRebuild
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, SwarmError, get_hints
from swarmbus.kit.messages.idempotency import Sequence
from swarmbus.kit.messages.images import RegistryImage
from swarmbus.kit.model.apps.app import AppChange, Variable
from swarmbus.kit.model.apps.derivations import Derivation
from swarmbus.kit.model.releases.build_records import BuildRecord, BuildVariables
from swarmbus.kit.model.workloads.app_variables import get_app_variables
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.apps import fetch_app, store_app_change
from swarmbus.operations.stacks import list_stack_expiries
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.rollout import rollout
from tests.shell.applications import test_app_releases as releases
from tests.shell.releases.test_releases import QUICK, Blog, acting_as, render
from tests.shell.releases.test_releases import run as run
from tests.support.inputs.git_repositories import Repository

OLD, NEW = "https://old.example.org", "https://new.example.org"
BUILD = 'test "$(printenv VITE_API)" != bad; { cat version; printenv VITE_API SITE || true; } | xargs > bundle.js'
COMMANDS = {each.name: each for each in (*env.COMMANDS, *promote.COMMANDS, *domain.COMMANDS)}


async def swarmctl(blog: Blog, line: str) -> str:
    """Run a subcommand of ``env`` or ``app``, and return its output."""
    name, *arguments = shlex.split(line)
    COMMANDS[name].arguments(parser := CommandParser(name, ""))
    output = io.StringIO()
    assert not await COMMANDS[name].run(
        Context(blog.client, CommandOutput(output, output), SystemClock()), parser.read(arguments)
    )
    return output.getvalue()


class Site:
    """A repository whose build writes its version and two variables to a bundle."""

    def __init__(self, repository: Repository) -> None:
        self.git = repository
        self.bundles: dict[str, str] = {}
        self.blog: Blog

    def commit(self, version: str, command: str = BUILD, **keys: Any) -> None:
        build = {"context": ".", "x-command": command.replace("$", "$$"), "args": keys.pop("args", {})}
        web = {"x-driver": "process", "command": ["sleep", "1"], "build": build, "deploy": {**QUICK, "replicas": 0}}
        self.git.commit({"stack.yaml": render(web=web | keys), "version": f"{version}\n"})

    async def deploy(self, app: str = "blog", variables: str = "", **options: Any) -> None:
        if variables:
            await swarmctl(self.blog, f"set {app} {variables}")
        await deploy_directory(self.blog.client, self.git.directory, name=app, **options)

    async def push(self) -> bool:
        """Return whether Git would have sent the commit."""
        context = Context(self.blog.client, CommandOutput(io.StringIO(), io.StringIO()), SystemClock())
        push = Push(self.git.directory / ".git", "swarmbus", "blog")
        if await push.fetch_advertised_commit(context) == self.git.run("git rev-parse HEAD").strip():
            return False
        return await push.deploy(context, "HEAD", "refs/heads/main", defaultdict(list)) == 0

    def read(self, app: str = "blog") -> str:
        image = self.blog.state.find_service_by_name(f"{app}_web").spec.task.container.image
        return self.bundles[image.partition("@")[2]]

    async def snapshot(self) -> object:
        client = self.blog.client
        return (await fetch_app(client, "blog")).entries, len(await client.releases.list("blog")), self.read()


Test = Callable[[Callable[[Site], Awaitable[None]]], None]


@pytest.fixture
def with_site(run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Test:
    site = Site(Repository(tmp_path / "blog", tmp_path / "unused.sock", "blog"))

    async def upload(_: Context, packed: Any, name: str) -> tuple[str, RegistryImage]:
        with packed.program.open_archive() as file, tarfile.open(fileobj=file) as archive:
            for member in archive:
                with suppress(tarfile.ReadError, KeyError), tarfile.open(fileobj=archive.extractfile(member)) as layer:
                    site.bundles[packed.program.image_id] = layer.extractfile("bundle.js").read().decode().strip()
        return f"127.0.0.1:4250/{name}:{packed.tag}", RegistryImage(digest=packed.program.image_id)

    async def build_locally(_: object, locally: Any, *__: object) -> Any:
        return await locally()

    monkeypatch.setattr(stack_builds, "_upload_app", upload)
    monkeypatch.setattr(source_builds, "run_where_possible", build_locally)
    monkeypatch.setattr("swarmbus.releases.workflows.stack.options.is_isolated_from_host", lambda: False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(site.git.directory)
    site.commit("v1")

    def start(test: Callable[[Site], Awaitable[None]]) -> None:
        async def with_blog(blog: Blog) -> None:
            site.blog = blog
            await test(site)

        run(with_blog)

    return start


@pytest.fixture
def without_records(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stores build records as 0.5.0 does."""
    save = Releases.save_build
    monkeypatch.setattr(Releases, "save_build", lambda x, app, record: save(x, app, replace(record, variables=None)))


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (f"set blog SITE={NEW}", f"v1 {NEW}"),
        ("set blog VITE_API=1", f"v1 1 {OLD}"),
        ("unset blog SITE", "v1"),
    ],
)
def test_changed_input_rebuilds_deployed_commit(with_site: Test, line: str, expected: str) -> None:
    async def test(site: Site) -> None:
        await site.deploy(variables=f"SITE={OLD}")
        site.commit("v2")
        await swarmctl(site.blog, line)
        assert site.read() == expected

    with_site(test)


def test_rollback_restores_variables_that_its_build_contains(with_site: Test) -> None:
    async def test(site: Site) -> None:
        await site.deploy(variables=f"SITE={OLD}")
        await swarmctl(site.blog, f"set blog SITE={NEW} OTHER=1")
        for number, value in ("1", OLD), ("2", NEW):
            await site.blog.roll_back(number)
            stored = (await fetch_app(site.blog.client, "blog")).environment
            assert (site.read(), stored) == (f"v1 {value}", {"SITE": value, "OTHER": "1"})
            assert get_app_variables(site.blog.spec("web")) == stored

    with_site(test)


def test_uncommitted_code_is_rebuilt_only_while_directory_is_unchanged(with_site: Test) -> None:
    async def test(site: Site) -> None:
        site.git.run("echo dirty > version")
        await site.deploy()
        await swarmctl(site.blog, "set blog VITE_API=1")
        assert site.read() == "dirty 1"
        site.git.run("echo later > version")
        with pytest.raises(NeedsRebuild):
            await swarmctl(site.blog, "set blog VITE_API=2")

    with_site(test)


def test_other_variables_need_no_source(with_site: Test, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(site: Site) -> None:
        site.commit("production true 1")
        await site.deploy(variables=f"A=production B=true C=1 D={NEW} VITE_API={OLD}")
        monkeypatch.chdir("..")
        await swarmctl(site.blog, f"set blog A=a B=b C=c D=d E=e VITE_API={OLD}")
        assert "A=a" in site.blog.spec("web").task.container.env

    with_site(test)


def test_change_without_source_stores_nothing_and_its_remedy_works(
    with_site: Test, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(site: Site) -> None:
        assert await site.push()
        assert not await site.push()
        before = await site.snapshot()
        monkeypatch.chdir("..")
        with pytest.raises(NeedsRebuild, match="new build for VITE_API") as caught:
            await swarmctl(site.blog, f"set blog A=1 VITE_API={NEW}")
        version = variable_edits.compute_version(await fetch_app(site.blog.client, "blog"))
        with pytest.raises(NeedsRebuild):
            await variable_edits.preview_edits(site.blog.client, "blog", version, {"VITE_API": NEW})
        assert await site.snapshot() == before
        ((stage, push),) = re.findall(r"`swarmctl env (.*?) \.\.\.`.*?`(.*?)`", get_hints(caught.value)[0])
        await swarmctl(site.blog, f"{stage} VITE_API={NEW}")
        await swarmctl(site.blog, "set blog A=1")  # The processes now have the value, but their image doesn't.
        assert push == "git push"
        assert await site.push()
        assert site.read() == f"v1 {NEW}"
        assert not await site.push()
        await swarmctl(site.blog, "set blog NODE_VERSION=26")
        assert await site.push()

    with_site(test)


def test_commit_outside_own_history_is_not_built(with_site: Test) -> None:
    async def test(site: Site) -> None:
        site.commit("v2")
        await site.deploy()
        site.git.run("git checkout -q HEAD~")
        with pytest.raises(NeedsRebuild):
            await swarmctl(site.blog, "set blog VITE_API=1")

    with_site(test)


@pytest.mark.parametrize("keys", [{"args": {"SITE": "${SHELL_VALUE:-none}"}}, {"user": "${SHELL_VALUE:-1}"}])
def test_commit_is_not_rebuilt_without_shell_variables_of_its_deployment(with_site: Test, keys: dict[str, Any]) -> None:
    async def test(site: Site) -> None:
        site.commit("v2", **keys)
        await site.deploy(environment={"SHELL_VALUE": "1000"})
        before = await site.snapshot()
        with pytest.raises(NeedsRebuild):
            await swarmctl(site.blog, "set blog VITE_API=1")
        assert await site.snapshot() == before

    with_site(test)


@pytest.mark.parametrize("setting", ["args", "user"])
def test_promotion_takes_no_argument_or_setting_of_source(with_site: Test, setting: str) -> None:
    async def test(site: Site) -> None:
        keys = {"args": {"VITE_API": "${API:-none}"}} if setting == "args" else {}
        site.commit("v2", **keys)
        await site.deploy(environment={"API": OLD})
        site.commit("v3", **(keys or {"user": "1000"}))
        await site.deploy("staging", "" if keys else f"SITE={NEW}", environment={"API": NEW})
        before = await site.snapshot()
        with pytest.raises(NeedsRebuild):
            await swarmctl(site.blog, "promote staging blog")
        assert await site.snapshot() == before

    with_site(test)


@pytest.mark.parametrize(
    ("name", "values", "is_allowed"),
    [("VITE_MODE", "ab", False), ("API", (OLD, NEW), False), ("API", (NEW, NEW), True), ("COMMIT", "ab", True)],
)
def test_promotion_compares_addresses_among_arguments_of_dockerfile(
    with_site: Test, monkeypatch: pytest.MonkeyPatch, name: str, values: Sequence[str], is_allowed: bool
) -> None:
    async def build(_: object, __: object, request: Any) -> Any:
        request.log.add("built")
        digest = f"sha256:{hashlib.sha256(request.names[0].encode()).hexdigest()}"
        return tuple(f"127.0.0.1:4250/{image}" for image in request.names), RegistryImage(digest=digest)

    monkeypatch.setattr(dockerfile_client, "_build_with_docker", build)

    async def test(site: Site) -> None:
        for app, value in zip(("blog", "staging"), values, strict=True):
            web = {"build": {"context": ".", "args": {name: value}}, "deploy": {**QUICK, "replicas": 0}}
            stack = json.dumps({"services": {"web": web}})
            site.git.commit({"stack.yaml": stack, "Dockerfile": "FROM scratch\n"})
            await site.deploy(app, build="local")
        with nullcontext() if is_allowed else pytest.raises(NeedsRebuild, match=f"its own build for {name}"):
            await swarmctl(site.blog, "promote staging blog")
        assert len(await site.blog.client.releases.list("blog")) == 1 + is_allowed

    with_site(test)


def test_rebuild_after_failed_migration_builds_running_commit(with_site: Test) -> None:
    async def test(site: Site) -> None:
        await site.deploy()
        site.commit("v2")
        file = json.loads((site.git.directory / "stack.yaml").read_text())
        file["services"]["release"] = file["services"]["web"] | {"deploy": {"mode": "replicated-job"}}
        site.git.commit({"stack.yaml": json.dumps(file)})
        with pytest.raises(SwarmError):  # No node can run the job.
            await site.deploy(timeout_s=5)
        await swarmctl(site.blog, "set blog VITE_API=1 --timeout 5s")
        assert site.read() == "v1 1"

    with_site(test)


def test_rebuild_that_fails_before_it_changes_process_stores_nothing(
    with_site: Test, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(site: Site) -> None:
        await site.deploy()
        monkeypatch.setattr(rollout, "apply_service_step", AsyncMock(side_effect=FailedPrecondition("rejected")))
        with pytest.raises(FailedPrecondition, match="rejected"):
            await swarmctl(site.blog, "set blog VITE_API=1")
        assert not (await fetch_app(site.blog.client, "blog")).environment

    with_site(test)


@pytest.mark.parametrize("other", ["A=1", "VITE_B=1"])
def test_rebuild_stores_nothing_early_and_follows_command_that_gets_ahead(
    with_site: Test, monkeypatch: pytest.MonkeyPatch, other: str
) -> None:
    build = Deployment._build

    async def test(site: Site) -> None:
        async def get_overtaken(*arguments: Any) -> Any:
            built = await build(*arguments)
            monkeypatch.setattr(Deployment, "_build", build)
            await asyncio.create_task(swarmctl(site.blog, f"set blog {other}"), context=contextvars.Context())
            assert site.blog.spec("web").task.container.env == (other,)
            return built

        await site.deploy()
        monkeypatch.setattr(Deployment, "_build", get_overtaken)
        await swarmctl(site.blog, "set blog VITE_API=2")
        assert site.read() == "v1 2"
        assert (await swarmctl(site.blog, "ls blog")).split() == sorted((other, "VITE_API=2"))

    with_site(test)


def test_list_names_variable_that_build_lacks(with_site: Test) -> None:
    async def test(site: Site) -> None:
        await site.deploy()
        await swarmctl(site.blog, "set --stage blog VITE_API=1")
        await swarmctl(site.blog, "set blog A=1")
        assert "lacks the current VITE_API" in await swarmctl(site.blog, "ls blog")

    with_site(test)


def test_record_of_operator_does_not_replace_that_of_admin_only_process(with_site: Test) -> None:
    async def test(site: Site) -> None:
        await site.deploy(variables=f"SITE={OLD}")
        await swarmctl(site.blog, "set blog A=1")
        digest = site.blog.spec("web").task.container.image.partition("@")[2]
        with acting_as("ana"):
            await site.blog.client.releases.save_build("blog", BuildRecord(digest=digest, variables=BuildVariables()))
        await swarmctl(site.blog, f"set blog SITE={NEW}")
        assert site.read() == f"v1 {NEW}"

    with_site(test)


def test_staged_variables_are_checked(with_site: Test) -> None:
    async def test(site: Site) -> None:
        with pytest.raises(InvalidArgument, match="at most 5000"):
            await swarmctl(site.blog, f"set --stage blog {' '.join(f'V{x}=' for x in range(5001))}")

    with_site(test)


def test_failed_build_leaves_variables_unchanged(with_site: Test) -> None:
    async def test(site: Site) -> None:
        await site.deploy(variables=f"VITE_API={OLD}")
        before = await site.snapshot()
        with pytest.raises(FailedPrecondition, match="build command"):
            await swarmctl(site.blog, "set blog VITE_API=bad A=1")
        assert await site.snapshot() == before

    with_site(test)


def test_rollback_keeps_record_of_restored_image(with_site: Test) -> None:
    async def test(site: Site) -> None:
        await site.deploy(variables=f"SITE={OLD}")
        site.commit("v2", "echo v2 > bundle.js")
        await site.deploy()
        await site.blog.roll_back()
        await swarmctl(site.blog, f"set blog SITE={NEW}")
        assert site.read() == f"v1 {NEW}"

    with_site(test)


def test_rebuilt_preview_still_expires(with_site: Test) -> None:
    async def test(site: Site) -> None:
        await site.deploy(ttl_s=3600)
        end = (await list_stack_expiries(releases.command(site.blog).context))["blog"]
        await swarmctl(site.blog, "set blog VITE_API=1")
        assert site.read() == "v1 1"
        assert abs((await list_stack_expiries(releases.command(site.blog).context))["blog"].at - end.at) < 600

    with_site(test)


def test_promotion_with_other_inputs_rebuilds_or_stops(with_site: Test, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(site: Site) -> None:
        await site.deploy(variables=f"SITE={OLD}")
        site.commit("v2")
        await site.deploy("staging", f"SITE={NEW}")
        before = await site.snapshot()
        monkeypatch.chdir("..")
        with pytest.raises(NeedsRebuild, match="blog needs its own build for SITE"):
            await swarmctl(site.blog, "promote staging blog")
        assert await site.snapshot() == before
        monkeypatch.chdir(site.git.directory)
        site.commit("v3")
        await swarmctl(site.blog, "promote staging blog")
        assert (site.read(), site.read("staging")) == (f"v2 {OLD}", f"v2 {NEW}")

    with_site(test)


def test_promotion_with_same_inputs_carries_record(with_site: Test, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(site: Site) -> None:
        await site.deploy(variables=f"SITE={OLD}")
        site.commit("v2")
        await site.deploy("staging", f"SITE={OLD} MODE=staging-only")
        monkeypatch.chdir("..")
        await swarmctl(site.blog, "promote staging blog")
        assert site.read() == f"v2 {OLD}"
        with pytest.raises(NeedsRebuild):
            await swarmctl(site.blog, f"set blog SITE={NEW}")

    with_site(test)


@pytest.mark.usefixtures("without_records")
def test_build_without_record_counts_all_front_end_variables(with_site: Test, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(site: Site) -> None:
        await site.deploy()
        await site.deploy("staging", f"VITE_API={OLD}")
        monkeypatch.chdir("..")
        await swarmctl(site.blog, f"set staging A=1 VITE_API={OLD}")
        for line in "set blog GATSBY_A=1", "unset staging VITE_API", "promote staging blog", "promote blog staging":
            with pytest.raises(NeedsRebuild):
                await swarmctl(site.blog, line)

    with_site(test)


@pytest.mark.parametrize("has_record", [True, False])
def test_application_without_build_step_has_no_inputs(
    with_site: Test, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest, has_record: bool
) -> None:
    async def test(site: Site) -> None:
        site.commit("v2", "")
        await site.deploy()
        monkeypatch.chdir("..")
        await swarmctl(site.blog, "set blog VITE_API=1")

    if not has_record:
        request.getfixturevalue("without_records")
    with_site(test)


def test_listed_variables_can_be_copied(run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    values = {"PEM": "a\nb\n", "ROOM": "room #12", "QUOTED": "'x'", "PADDED": " x ", "FROM": '"Shop" <a@example.org>'}
    monkeypatch.chdir(tmp_path)

    async def test(blog: Blog) -> None:
        await swarmctl(blog, f"set blog {shlex.join(map('='.join, values.items()))}")
        for app, flag in ("copy", ""), ("second", "--json"):
            (tmp_path / "file").write_text(await swarmctl(blog, f"ls blog {flag}"))
            await swarmctl(blog, f"set {app} --env-file file")
            assert (await fetch_app(blog.client, app)).environment == values

    run(test)


@pytest.mark.parametrize("has_git", [True, False])
def test_domain_that_changes_input_rebuilds_or_changes_nothing(
    with_site: Test, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, has_git: bool
) -> None:
    monkeypatch.setattr(domain, "list_domains", AsyncMock(return_value=[]))
    variable = Variable(name="SITE", value=OLD, derivation=Derivation(template="{url}", url=OLD))

    async def test(site: Site) -> None:
        site.commit("v2", ports=["80"])
        if not has_git:
            site.git.run("rm -r .git")
        await store_app_change(site.blog.client, "blog", AppChange(put=(variable,)))
        await site.deploy()
        before = await site.snapshot()
        with chdir(tmp_path), pytest.raises(NeedsRebuild, match="nothing was changed"):
            await swarmctl(site.blog, "domain add -a blog a.test")
        assert await site.snapshot() == before
        await swarmctl(site.blog, "domain add -a blog a.test")
        assert site.read() == "v2 https://a.test"
        await swarmctl(site.blog, "domain rm -a blog a.test")
        assert site.read() == f"v2 {OLD}"

    with_site(test)


@pytest.mark.parametrize("is_removed", [True, False])
def test_remedy_for_moved_domain_works(run: Any, monkeypatch: pytest.MonkeyPatch, is_removed: bool) -> None:
    monkeypatch.setattr(domain, "list_domains", AsyncMock(return_value=[]))
    web = releases.process("v1", 0, ports=["80"])

    async def test(blog: Blog) -> None:
        for app in "blog", "news":
            await releases.deploy(blog, web, app)
        await swarmctl(blog, "domain add -a blog a.test")
        if is_removed:
            await blog.client.services.remove("blog_web")
        else:
            await swarmctl(blog, "domain rm -a blog a.test")
        await swarmctl(blog, "domain add -a news a.test")

        def retry() -> Awaitable[None]:
            return releases.deploy(blog, web) if is_removed else blog.roll_back()

        with pytest.raises(InvalidArgument) as caught:
            await retry()
        (remedy,) = re.findall("`swarmctl app (.*)`", caught.value.problems[0].hint)
        assert remedy == f"domain rm -a {'blog' if is_removed else 'news'} a.test"
        await swarmctl(blog, remedy)
        await retry()

    run(test)
