"""Deploys commits of an untrusted repository with real Git: nothing outside them is read, and no data is lost."""

from __future__ import annotations

import io
import os
import shutil
from collections import defaultdict
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import deploy_directory
from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework.command_context import Context as CommandContext
from swarmbus.features.applications.cli.push import Push
from swarmbus.features.applications.git import commit_deploy
from swarmbus.features.applications.git.checkout import check_out
from swarmbus.features.applications.git.commit_deploy import CommitSource, check_commit, deploy_commit, is_retryable
from swarmbus.features.applications.git.losses import list_lost_data
from swarmbus.features.applications.workflows.source.app_source import read_commit
from swarmbus.kit.errors import Conflict, FailedPrecondition, InvalidArgument, SwarmError
from swarmbus.kit.model.apps.app import App, AppChange
from swarmbus.kit.model.attachments import ATTACHMENTS, Attachment
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.apps import store_app_change
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.spec.stack.file import parse_stack_files
from tests.shell.releases.test_releases import QUICK, Blog, acting_as, render, run
from tests.support.inputs.git_repositories import Repository
from tests.support.running import run_async

__all__ = ["run"]
SECRET = "outside-marker"


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Repository:
    async def keep_images(*_: object, **__: object) -> tuple[()]:
        return ()

    monkeypatch.setattr("swarmbus.releases.workflows.planning.planner.resolve_image_digests", keep_images)
    # A follower has its own credential, so it can read files, unlike a node that acts for a user.
    monkeypatch.setattr("swarmbus.releases.workflows.stack.options.is_isolated_from_host", lambda: False)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setenv("TOKEN", SECRET)
    return Repository(tmp_path / "blog", tmp_path / "unused.sock", "blog")


def stack(file: dict[str, Any] | None = None, **keys: Any) -> dict[str, str]:
    web = {"x-driver": "docker", "deploy": {**QUICK, "replicas": 0, "labels": {PROGRAM: "here"}}, **keys}
    return {"stack.yaml": render(file, web=web if "build" in web else {"image": "web:1", **web})}


async def deploy(blog: Blog, repository: Repository, files: dict[str, str], path: str = "") -> int:
    source = CommitSource(repository.directory, repository.commit(files), path)
    with acting_as("ana"):
        return await deploy_commit(Context(blog.client, CallbackReporter(None)), "blog", source)


def test_commit_cannot_read_outside_its_checkout(run: Any, repository: Repository, tmp_path: Path) -> None:
    (tmp_path / "outside").write_text(f"web: {SECRET}\n")
    native = {"x-driver": "process", "command": "true"}

    async def test(blog: Blog) -> None:
        async def reject(files: dict[str, str], reason: str, path: str = "") -> None:
            with pytest.raises(InvalidArgument, match=reason) as caught:
                await deploy(blog, repository, files, path)
            assert SECRET not in str(caught.value)
            assert "swarmbus-commit-" not in str(caught.value)
            assert not is_retryable(caught.value)

        (repository.directory / "self").symlink_to(".")
        for path in str(tmp_path / "outside"), "../../outside", "self/self/../../outside":
            for files in (
                stack(env_file=path),
                stack(env_file=[{"path": path, "required": False}]),
                stack(label_file=path),
                stack(extends={"file": path, "service": "web"}),
                stack({"include": [path]}),
                stack({"secrets": {"a": {"file": path}}}),
                stack({"configs": {"a": {"file": path}}}),
                stack(build={"context": ".", "dockerfile": path}),
                stack(build=os.path.dirname(path), **native),
                stack(build={"context": ".", "x-include": [path]}, **native),
            ):
                await reject(files, "outside the repository")
        await reject(stack(environment={"A": "$TOKEN"}), "not set")
        await reject(stack({"secrets": {"a": {"environment": "TOKEN"}}}), "TOKEN")
        await reject(stack(volumes=[f"{tmp_path}:/host"]), "host path")
        await reject(stack(), "must be a directory", "../..")
        for target in tmp_path / "outside", "../../outside", "self/self/../../outside":
            repository.run(f"ln -sf {target} Procfile")
            await reject({}, "Procfile: is a symbolic link")
        assert not blog.images()
        repository.run("rm Procfile")
        await deploy(blog, repository, {**stack(environment=["TOKEN"], env_file="self/values"), "values": "A=1"})
        assert [each for each in blog.spec("web").task.container.env if "=" in each] == ["A=1"]

    run(test)
    assert not list(tmp_path.glob("swarmbus-commit-*"))


def test_commit_ignores_workspace_above_its_checkout(run: Any, repository: Repository, tmp_path: Path) -> None:
    (tmp_path / "pyproject.toml").write_text("invalid")
    project = '[project]\nname = "a"\ndependencies = ["flask"]\n'
    commit = repository.commit({"pyproject.toml": project, "app.py": "from flask import Flask\napp = Flask('a')\n"})

    async def test(blog: Blog) -> None:
        await check_commit(
            Context(blog.client, CallbackReporter(None)), "blog", CommitSource(repository.directory, commit)
        )
        assert not blog.images()

    run(test)


def test_commit_cannot_use_host_or_other_stack(run: Any, repository: Repository) -> None:
    async def test(blog: Blog) -> None:
        for files, reason in (
            (stack(cap_add=["SYS_ADMIN"]), "admin"),
            (stack({"secrets": {"shop_key": {"external": True}}}, secrets=["shop_key"]), "shop_key"),
            (stack({"volumes": {"a": {"name": "shop_data"}}}, volumes=["a:/data"]), "shop_data"),
        ):
            with pytest.raises(SwarmError, match=reason):
                await deploy(blog, repository, files)
        assert not blog.images()
        await deploy(blog, repository, stack({"name": "shop"}))
        assert blog.images() == {"web": "web:1"}

    run(test)


def test_commit_rejects_submodule_and_lfs_only_in_its_directory(run: Any, repository: Repository) -> None:
    async def test(blog: Blog) -> None:
        files = {"web/stack.yaml": stack()["stack.yaml"], "video": "version https://git-lfs.github.com/spec/v1\n"}
        with pytest.raises(InvalidArgument, match="video: is stored in Git LFS"):
            await deploy(blog, repository, files)
        repository.run("git clone -q . library")
        with pytest.raises(InvalidArgument, match="library: is a submodule"):
            await deploy(blog, repository, {})
        assert await deploy(blog, repository, {}, "web") == 1
        assert await deploy(blog, repository, {}) == 2, "the path is remembered"

    run(test)


def test_commit_keeps_uncommitted_inputs_of_directory(run: Any, repository: Repository) -> None:
    keys = {"ports": [{"target": 80, "published": 8099, "x-ingress": {"host": "${SITE:-a.example.org}"}}]}
    files = stack(environment={"KEY": "${KEY:-dev}"}, env_file=[{"path": ".env", "required": False}], **keys)
    repository.commit({**files, ".gitignore": ".env\nstack.yaml\n", ".env": f"PASSWORD={SECRET}", "Procfile": "web: a"})

    async def test(blog: Blog) -> None:
        await deploy_directory(blog.client, repository.directory, environment={"KEY": "1", "SITE": "b.example.org"})
        before = blog.spec("web")
        with pytest.raises(FailedPrecondition, match=r"the settings in stack\.yaml"):
            await deploy(blog, repository, {})
        with pytest.raises(FailedPrecondition) as caught:
            await deploy(blog, repository, {".gitignore": ".env"})
        assert all(each in str(caught.value) for each in ("variable KEY", "variable PASSWORD", "domain b.example.org"))
        assert SECRET not in str(caught.value)
        assert blog.spec("web") == before
        await store_app_change(blog.client, "blog", AppChange.of_variables({"KEY": "1", "PASSWORD": SECRET}))
        await deploy(blog, repository, {"stack.yaml": files["stack.yaml"].replace("a.example", "b.example")})
        assert {"KEY=1", f"PASSWORD={SECRET}"} <= set(blog.spec("web").task.container.env)
        await deploy(blog, repository, stack())
        assert not blog.spec("web").endpoint.ports, "a commit can remove what a commit has set"

    run(test)


def test_commit_can_change_committed_variable_but_not_drop_volume(run: Any, repository: Repository) -> None:
    volumes: dict[str, Any] = {"file": {"volumes": {"data": {}}}, "volumes": ["data:/data"]}
    repository.commit(stack(environment={"MODE": "old"}, **volumes))

    async def test(blog: Blog) -> None:
        await deploy_directory(blog.client, repository.directory)
        await deploy(blog, repository, stack(environment={"MODE": "new"}, **volumes))
        with pytest.raises(FailedPrecondition, match="would lose volume blog_data of blog_web"):
            await deploy(blog, repository, stack())

    run(test)


def test_commit_yields_to_release_that_starts_meanwhile(
    run: Any, repository: Repository, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(blog: Blog) -> None:
        async def interfere(*_: object) -> None:
            await blog.deploy(stack(image="web:2")["stack.yaml"])

        monkeypatch.setattr(commit_deploy, "_check_stack", interfere)
        with pytest.raises(Conflict) as caught:
            await deploy(blog, repository, stack())
        assert is_retryable(caught.value)
        assert blog.images() == {"web": "web:2"}

    run(test)


def test_commit_without_declared_database_loses_it() -> None:
    file = parse_stack_files(stack().items(), "blog", {})
    link = Attachment(noun="database", name="blog_db", prefix="DATABASE", is_declared=True)
    current = {"blog_web": ATTACHMENTS.write(file.services[0], (link,))}
    assert list(list_lost_data(file, current, App())) == ["database blog_db of blog_web"]
    assert not list(list_lost_data(replace(file, provided_needs={"blog_web": ("db",)}), current, App()))


def test_commit_keeps_uncommitted_edit_of_stack_file(run: Any, repository: Repository) -> None:
    repository.commit(stack())
    edited = stack(stop_grace_period="5m")
    (repository.directory / "stack.yaml").write_text(edited["stack.yaml"])

    async def test(blog: Blog) -> None:
        await deploy_directory(blog.client, repository.directory)
        with pytest.raises(FailedPrecondition, match="that the commit lacks"):
            await deploy(blog, repository, stack())
        assert await deploy(blog, repository, edited) == 2

    run(test)


def test_commit_with_embedded_repository_is_rejected(run: Any, repository: Repository) -> None:
    files = {"web/HEAD": "ref: refs/heads/main\n", "web/objects/a": "", "web/refs/a": "", "web/Procfile": "web: a"}

    async def test(blog: Blog) -> None:
        with pytest.raises(InvalidArgument, match="embedded Git repository"):
            await deploy(blog, repository, files, "web")

    run(test)


def test_checkout_has_only_committed_files_and_no_untrusted_link(repository: Repository, tmp_path: Path) -> None:
    (repository.directory / "link").symlink_to(tmp_path)
    commit = repository.commit({"web/Dockerfile": "FROM scratch\nCOPY . ."})

    async def list_files(path: str, *, is_trusted: bool) -> list[str]:
        async with check_out(repository.directory, commit, path, "blog", is_trusted=is_trusted) as root:
            assert read_commit(root / path) == (commit, "change", False)
            return sorted(os.listdir(root))

    assert run_async(list_files(".", is_trusted=True)) == ["link", "web"]
    assert run_async(list_files("web", is_trusted=False)) == ["web"]


def test_push_replaces_code_or_drops_data_only_on_request(
    run: Any, repository: Repository, monkeypatch: pytest.MonkeyPatch
) -> None:
    volumes: dict[str, Any] = {"file": {"volumes": {"data": {}}}, "volumes": ["data:/data"]}
    monkeypatch.chdir(repository.directory)

    async def test(blog: Blog) -> None:
        async def push(source: str, *options: str, is_dry_run: bool = False) -> None:
            context = CommandContext(blog.client, CommandOutput(io.StringIO(), io.StringIO()), SystemClock())
            started = Push(repository.directory / ".git", "swarmbus", "blog")
            await started.fetch_advertised_commit(context)
            given = defaultdict(list, {"push-option": list(options), "dry-run": ["true"] * is_dry_run})
            assert await started.deploy(context, source, "refs/heads/main", given) == 0

        old = repository.commit(stack(**volumes))
        await push(repository.commit(stack(image="web:2", **volumes)))
        for source, reason in (
            (old, "not a fast-forward.*which (?!user )[^,]+ deployed"),
            (repository.commit(stack(environment={"A": "$TOKEN"}, **volumes)), "not set"),
            (repository.commit(stack(volumes=["./data:/data"])), "path of the repository"),
            (repository.commit(stack(image="web:3")), "would lose volume blog_data"),
        ):
            with pytest.raises(SwarmError, match=reason):
                await push(source)
        await push(f"+{old}", is_dry_run=True)
        assert blog.images() == {"web": "web:2"}
        await push("HEAD", "drop-settings")
        assert blog.images() == {"web": "web:3"}

    run(test)


@pytest.mark.parametrize("is_newer", [True, False])
def test_overlapping_pushes_end_with_newer_commit(run, repository, monkeypatch, is_newer):
    monkeypatch.chdir(repository.directory)
    build = Deployment._build

    async def test(blog: Blog) -> None:
        async def push(commit):
            context = CommandContext(blog.client, CommandOutput(io.StringIO(), io.StringIO()), SystemClock())
            started = Push(repository.directory / ".git", "swarmbus", "blog")
            await started.fetch_advertised_commit(context)
            assert await started.deploy(context, commit, "refs/heads/main", defaultdict(list)) == 0

        async def get_overtaken(*arguments):
            built = await build(*arguments)
            monkeypatch.setattr(Deployment, "_build", build)
            await push(older if is_newer else newer)
            return built

        await push(repository.commit(stack()))
        older, newer = (repository.commit(stack(image=image)) for image in ("web:2", "web:3"))
        monkeypatch.setattr(Deployment, "_build", get_overtaken)
        with nullcontext() if is_newer else pytest.raises(FailedPrecondition, match="not a fast-forward"):
            await push(newer if is_newer else older)
        assert blog.images() == {"web": "web:3"}
        assert (await blog.client.releases.list("blog"))[-1].commit == newer

    run(test)


@pytest.mark.parametrize("is_newer", [True, False])
def test_overtaken_directory_is_deployed_only_if_it_has_newer_commit(run, repository, monkeypatch, is_newer):
    build = Deployment._build

    async def test(blog: Blog) -> None:
        async def get_overtaken(*arguments):
            built = await build(*arguments)
            monkeypatch.setattr(Deployment, "_build", build)
            await deploy_directory(blog.client, other, name="blog")
            return built

        await deploy(blog, repository, stack())
        repository.commit(stack(image="web:2"))
        older = Path(shutil.copytree(repository.directory, repository.directory.with_name("older")))
        repository.commit(stack(image="web:3"))
        own, other = (repository.directory, older) if is_newer else (older, repository.directory)
        monkeypatch.setattr(Deployment, "_build", get_overtaken)
        with nullcontext() if is_newer else pytest.raises(Conflict, match="deployed other code"):
            await deploy_directory(blog.client, own, name="blog")
        assert blog.images() == {"web": "web:3"}

    run(test)
