"""Runs the client's side of a cluster build against the real program, in a local process instead of a task."""

from __future__ import annotations

import argparse
import asyncio
import io
import os
import platform
import subprocess
import sys
import tarfile
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import mkdtemp
from typing import Any
from unittest.mock import Mock

import pytest

from swarmbus import Client
from swarmbus.features.applications.builders import build_request
from swarmbus.features.applications.builders.architectures import TargetArchitectures, choose_architectures
from swarmbus.features.applications.builders.node.language import predict_foreign_modules
from swarmbus.features.applications.builders.python.unusable_packages import build_unusable_error, describe_failed_build
from swarmbus.features.applications.cli.app import allow_dockerfile
from swarmbus.features.applications.cluster_builds import session, source_archive
from swarmbus.features.applications.cluster_builds.jobs import BUILD
from swarmbus.features.applications.cluster_builds.messages import BuildNeeds, BuildStatus
from swarmbus.features.applications.cluster_builds.session import NoBuildNode
from swarmbus.features.applications.stack_builds import package_apps
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, SwarmError
from swarmbus.kit.messages.exec import OutputChunk
from swarmbus.kit.model.releases.build_log import BuildLog
from swarmbus.kit.model.states import LogStream
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.packages.runtime_request import UnsuitableHost
from swarmbus.operations.task_calls import OpenCall
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.spec.stack.file import parse_stack_files
from swarmbus.spec.stack.local_files import LOCAL_FILES
from tests.shell.applications.test_app_variables import server, store, with_client  # noqa: F401
from tests.support.inputs.source_apps import create_build_request, write_files

PROGRAM = "from swarmbus.features.applications.cluster_builds.program import main; main({!r})"
NEEDS_COMPILER = "[ -n \"$NODE_OPTIONS\" ] || { echo 'sh: 1: gcc: not found'; exit 127; }"


class LocalNode:
    """Replaces the leader, a build, and its exec session."""

    memory_bytes, exit_code = 1 << 30, None

    def __init__(self, directory: Path) -> None:
        self.directory, self.can_build = directory, True
        self.program = PROGRAM.format(str(directory / "cache"))
        self.steps: list[str] = []
        self.lines: list[str] = []

    @asynccontextmanager
    async def open_build(self, context: Context, needs: BuildNeeds, report: Any) -> AsyncIterator[session.ClusterBuild]:
        if not self.can_build:
            raise NoBuildNode("no node can build: all are rootless")
        self.needs = needs
        self.steps.append("open")
        env = {**os.environ, "SWARMBUS_SECRETS_DIR": str(self.directory)}
        self._process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-c",
            self.program,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            cwd=mkdtemp(dir=self.directory),
            env=env,
        )
        status = BuildStatus(node_name="n1", memory_bytes=self.memory_bytes)
        build = session.ClusterBuild(context, "", status, OpenCall(BUILD, self, report), report)
        build.store_image = self.store_image
        try:
            yield build
        finally:
            self._process.stdin.close()
            await self._process.communicate()
            self.steps.append("close")

    async def write(self, data: bytes) -> None:
        self._process.stdin.write(data)

    async def output(self) -> AsyncIterator[OutputChunk]:
        while data := await self._process.stdout.read(100):
            yield OutputChunk(stream=LogStream.STDOUT, data=data)

    async def store_image(self, image_id: str) -> tuple[int, str]:
        self.steps.append("store")
        return 1, image_id

    def package(self, *commands: str, isolation: str = "confined", more: str = "", **options: Any) -> list[str]:
        """Build one directory for each command, and return the image IDs. ``more`` ends the stack file."""
        text = "services:\n"
        for number, command in enumerate(commands):
            write_files(
                self.directory / f"app{number}",
                {"Procfile": f"build: {command}" if command else "web: ./run", "run": "#!/bin/sh"},
            )
            text += f"  s{number}: {{x-driver: process, build: app{number}, command: ./run, isolation: {isolation}}}\n"
        file = parse_stack_files([(str(self.directory / "stack.yaml"), text + more)], "shop", {}, reader=LOCAL_FILES)

        async def run(admin: Client) -> list[str]:
            await store(admin, is_admin=False, THEME="dark")
            variables = await fetch_app(admin, "shop")
            context = Context(admin, CallbackReporter(lambda event: self.lines.append(event.message)))
            async with package_apps(
                context, file, (), variables, DeployOptions(**options), logs=defaultdict(BuildLog), scope=None
            ) as apps:
                self.apps = list(apps.values())
                return [each.program.image_id for each in apps.values()]

        return with_client(run)


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> LocalNode:
    request.getfixturevalue("server")
    found = LocalNode(tmp_path)
    monkeypatch.setattr(session, "open_build", found.open_build)
    monkeypatch.setattr(build_request, "choose_architectures", lambda *_: TargetArchitectures({"x86_64": ("n1",)}))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "local"))
    return found


def test_node_builds_same_image_as_client(node: LocalNode) -> None:
    local = node.package("ln -s run start")
    assert not node.steps
    assert node.package("ln -s run start", build="cluster") == local


def test_memory_limit_sets_heap_size_without_repeating_build(node: LocalNode) -> None:
    command = "echo $NODE_OPTIONS | tee options"
    first = node.package(command, build="cluster")
    assert "    --max-old-space-size=768" in node.lines
    node.memory_bytes *= 2
    assert node.package(command, build="cluster") == first
    assert node.package(command, build="cluster", no_cache=True) != first


def test_node_is_released_before_next_directory_builds(node: LocalNode) -> None:
    node.package("touch a", "touch b", build="cluster")
    assert node.steps == ["open", "store", "close", "open", "close"]


@pytest.mark.parametrize(
    ("options", "value", "store"),
    [
        ({}, "dark", "shop"),
        ({"build": "local"}, "", "shop"),
        ({"isolation": "confined, oom_score_adj: -1"}, "", "shop"),
        ({"more": "  other: {x-driver: process, build: app0, command: ./run, isolation: none}"}, "", ""),
    ],
)
def test_operator_variable_reaches_only_confined_build(node: LocalNode, options: Any, value: str, store: str) -> None:
    node.package(f'test "$THEME" = "{value}"', **{"build": "cluster", **options})
    assert [(each.is_trusted, each.stack) for each in node.apps] == [(not value, store)]
    assert not node.steps or (node.needs.is_trusted, node.needs.is_confined) == (not value, bool(store))


@pytest.mark.parametrize("build", ["local", "cluster"])
def test_declared_secret_files_reach_neither_build_nor_image(node: LocalNode, build: str) -> None:
    expected = node.package("")
    app = write_files(node.directory / "app0", {"pw": "a", "settings": "A=1", ".env": "A=1", ".npmrc": "_auth=a"})
    subprocess.run("git init -q && git add pw settings", shell=True, cwd=app, check=True)
    more = "  db: {image: db, env_file: app0/settings, secrets: [pw]}\nsecrets: {pw: {file: app0/pw}}"
    assert node.package("", more=more, build=build) == expected
    node.package("test ! -e pw -a ! -e settings -a ! -e .env -a -e .npmrc", more=more, build=build)


@pytest.mark.parametrize("command", ["echo ERR_OSSL_EVP_UNSUPPORTED; exit 3", "ln -s /etc link", "rm run; touch a"])
def test_error_is_same_as_in_local_build(node: LocalNode, command: str) -> None:
    errors = []
    for build in ("auto", "cluster"):
        with pytest.raises(SwarmError) as raised:
            node.package(command, build=build)
        errors.append(
            (raised.type, str(raised.value), raised.value.details, getattr(raised.value, "__notes__", [])[:1])
        )
    assert errors[0] == errors[1]
    assert node.steps == ["open", "close"]


@pytest.mark.parametrize("name", ["npm_token", "license"])
def test_build_secret_stays_out_of_log_and_image(node: LocalNode, name: str) -> None:
    (node.directory / name).write_text("swordfish\n")
    with pytest.raises(FailedPrecondition, match=rf"{name.upper()} to page"):
        node.package(f"echo ${name.upper()} | tee page", build_secrets=(name,))
    assert "    ***" in node.lines


def test_changed_build_secret_repeats_build(node: LocalNode) -> None:
    images = set()
    for value in ("trial-key", "paid-key"):
        (node.directory / "license").write_text(value)
        images.update(node.package("echo $LICENSE | cksum > edition", build_secrets=("license",)))
    assert len(images) == 2


def test_auto_uses_node_when_compiler_is_missing(node: LocalNode) -> None:
    with pytest.raises(FailedPrecondition, match="--build cluster"):
        node.package(NEEDS_COMPILER, build="local")
    assert not node.steps
    node.package(NEEDS_COMPILER)
    assert sum(each.startswith("building on the cluster: this computer lacks") for each in node.lines) == 1


def test_only_preference_builds_locally_when_no_node_can(node: LocalNode) -> None:
    node.can_build = False
    with pytest.raises(NoBuildNode):
        node.package("true", build="cluster")
    with pytest.raises(FailedPrecondition, match=r"(?s)gcc: not found.*all are rootless"):
        node.package(NEEDS_COMPILER)
    assert node.package("true", build="prefer-cluster")


def test_preference_builds_locally_for_unknown_architecture(node: LocalNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build_request, "choose_architectures", choose_architectures)
    assert node.package("true", build="prefer-cluster")
    assert not node.steps


def test_workspace_member_is_not_built_without_its_lock_file(node: LocalNode) -> None:
    files = {"pyproject.toml": '[tool.uv.workspace]\nmembers = ["app0"]', "uv.lock": "", "app0/pyproject.toml": ""}
    write_files(node.directory, files)
    with pytest.raises(NoBuildNode, match="uv workspace"):
        node.package("true", build="cluster")


@pytest.mark.parametrize(
    ("error", "expected"), [("error: command 'gcc' failed: No such file or directory", True), ("SyntaxError", False)]
)
def test_python_package_needs_node_only_if_host_is_cause(error: str, expected: bool) -> None:
    package = describe_failed_build("uwsgi", "uwsgi 2", Mock(architecture=platform.machine()), error)
    found = build_unusable_error({platform.machine(): [package]}, TargetArchitectures({}))
    assert isinstance(found, UnsuitableHost) == expected


@pytest.mark.parametrize("line", ["{", '{"type": "BuildResult", "image_id": "other:latest"}'])
def test_invalid_event_fails_build(node: LocalNode, line: str) -> None:
    node.program = f"import sys; print({line!r}, flush=True); sys.stdin.buffer.read()"
    with pytest.raises(FailedPrecondition, match="invalid message"):
        node.package("true", build="cluster")


def test_large_source_is_rejected_before_node_is_used(node: LocalNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source_archive, "SOURCE_BYTES_MAX", 1 << 20)
    (write_files(node.directory / "app0", {"a": ""}) / "video").write_bytes(os.urandom(2 << 20))
    with pytest.raises(InvalidArgument, match=r"exceeds 1 MiB.*such as video"):
        node.package("true", build="cluster")
    assert not node.steps


@pytest.mark.parametrize("kind", [tarfile.REGTYPE, tarfile.DIRTYPE])
@pytest.mark.parametrize("name", ["../outside", "{}/outside", "link/outside", "link"])
def test_extraction_stays_in_its_directory(tmp_path: Path, name: str, kind: bytes) -> None:
    data, link, member = io.BytesIO(), tarfile.TarInfo("link"), tarfile.TarInfo(name.format(tmp_path))
    link.type, link.linkname, member.type = tarfile.SYMTYPE, "..", kind
    with tarfile.open(fileobj=data, mode="w:gz") as archive:
        archive.addfile(link)
        archive.addfile(member)
    with pytest.raises(InvalidArgument, match="cannot extract the source"):
        source_archive.extract_source(io.BytesIO(data.getvalue()), tmp_path / "source")
    assert not (tmp_path / "outside").exists()


@pytest.mark.parametrize(
    ("system", "command", "settings", "expected"),
    [
        ("Darwin", "next start", "", True),
        ("Linux", "next start", "", False),
        ("Darwin", "swarmctl static out", "", False),
        ("Darwin", "next start", "os=linux", False),
    ],
)
def test_foreign_modules_are_predicted_only_without_doubt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, system: str, command: str, settings: str, expected: bool
) -> None:
    monkeypatch.setattr(platform, "system", lambda: system)
    files = {"package.json": '{"dependencies": {"next": "16"}}', ".npmrc": settings}
    request = create_build_request(tmp_path, files, command, architectures=(platform.machine(),))
    assert bool(predict_foreign_modules(request)) == expected


@pytest.mark.parametrize("arguments", [("remote", None, ()), ("auto", 0, ()), ("local", 1, ()), ("local", None, "key")])
def test_invalid_build_options_are_rejected(arguments: Any) -> None:
    with pytest.raises(InvalidArgument):
        DeployOptions().with_build(*arguments, no_cache=False)


@pytest.mark.usefixtures("server")
def test_dockerfile_permissions_are_listed_without_their_stacks() -> None:
    async def run(admin: Client) -> list[str]:
        lines: list[str] = []
        context: Any = Context(admin, Mock(print_line=lines.append))
        for stack, revoke in ((None, False), ("shop", False), ("blog", False), ("blog", True), (None, False)):
            await allow_dockerfile.COMMANDS[0].run(context, argparse.Namespace(stack=stack, revoke=revoke))
        return lines

    assert with_client(run)[3:] == ["shop"]
