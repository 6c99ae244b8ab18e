"""Tests the logs and versions of builds, with a real leader and real build commands."""

from __future__ import annotations

import os
import zlib
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from swarmbus.client.connection import ControlConnection
from swarmbus.client.releases import Releases
from swarmbus.dispatcher.core.releases import control, stored_builds
from swarmbus.features.applications import stack_builds
from swarmbus.features.applications.builders import packaging
from swarmbus.features.applications.builders.toolchain import BuildRequest, Toolchain
from swarmbus.features.applications.cluster_builds.build_requests import SourceBuild
from swarmbus.features.applications.cluster_builds.source_jobs import select_pins
from swarmbus.features.applications.source_builds import PackagedApp
from swarmbus.kit.errors import (
    UNKNOWN_FIELD,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    Unavailable,
)
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.images import RegistryImage
from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.extensions import BUILD_KIND
from swarmbus.kit.model.releases.build_log import LOG_LENGTH_MAX, BuildLog
from swarmbus.kit.model.releases.build_records import PACKED_BYTES_MAX, BuildRecord, pack_build
from swarmbus.operations.context import CallbackReporter, Context
from tests.shell.releases.test_releases import Blog, acting_as, render
from tests.shell.releases.test_releases import run as run
from tests.support.inputs.source_apps import write_files
from tests.support.waiting import eventually

FIRST, SECOND, THIRD = (f"sha256:{each * 64}" for each in "123")


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory whose language pins the length of the first build command. Its images aren't uploaded."""

    def prepare(request: BuildRequest) -> Toolchain:
        return Toolchain(summary="acme", pins=request.pins or {"Acme#0": f"acme={len(request.command)}"})

    async def upload(_: Context, packed: PackagedApp, name: str) -> tuple[str, RegistryImage]:
        return f"127.0.0.1:4250/{name}:{packed.tag}", RegistryImage(digest=packed.program.image_id)

    monkeypatch.setattr(packaging, "LANGUAGES", (prepare,))
    monkeypatch.setattr(stack_builds, "_upload_app", upload)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return write_files(tmp_path / "source", {"page.html": ""})


async def deploy(blog: Blog, source: Path, command: str) -> str:
    build = {"context": str(source), "x-command": command, "args": {"API_TOKEN": "very-private"}}
    web = {"x-driver": "process", "command": ["sleep", "1"], "build": build, "deploy": {"replicas": 0}}
    printed: list[str] = []
    await blog.deploy(render(web=web), progress=lambda event: printed.append(event.message))
    return "\n".join(printed)


async def read_log(blog: Blog) -> str:
    return await blog.client.releases.read_build_log("blog", (await blog.client.releases.list("blog"))[-1])


def list_digests(blog: Blog) -> list[str]:
    return sorted(each.digest for each in stored_builds.list_builds(blog.state, "blog"))


def test_log_and_versions_follow_image(run: Any, source: Path) -> None:
    async def test(blog: Blog) -> None:
        await deploy(blog, source, "env")
        first = await read_log(blog)
        assert "API_TOKEN=***\n" in first
        assert first.endswith("versions of Acme:\n  acme 3\n")
        await deploy(blog, source, "env")
        assert await read_log(blog) == first
        with pytest.raises(FailedPrecondition):
            await deploy(blog, source, "seq 100; printenv API_TOKEN; exit 3")
        failed = await blog.client.releases.read_build_log("blog")
        assert [each in failed for each in ("    1\n", "exited with code 3", "very-private")] == [True, True, False]
        await deploy(blog, source, "touch other")
        assert (await read_log(blog)).endswith("acme 3\n")
        await eventually(lambda: "" not in list_digests(blog))
        await blog.roll_back("2")
        assert await read_log(blog) == first

    run(test)


@pytest.mark.parametrize("error", [PermissionDenied, Unavailable])
def test_deployment_continues_when_log_cannot_be_saved(
    run: Any, source: Path, monkeypatch: pytest.MonkeyPatch, error: Any
) -> None:
    monkeypatch.setattr(Releases, "save_build", AsyncMock(side_effect=error("no")))
    if error is not Unavailable:
        monkeypatch.setattr(Releases, "list_builds", AsyncMock(side_effect=error("no")))

    async def test(blog: Blog) -> None:
        assert "were not saved" in await deploy(blog, source, "true")
        with pytest.raises(FailedPrecondition, match="exited with code 1"):
            await deploy(blog, source, "false")

    run(test)


def test_operator_versions_reach_only_confined_builds_and_operators(run: Any) -> None:
    async def test(blog: Blog) -> None:
        async def select(*, on_cluster: bool, is_confined: bool, stack: str = "blog") -> str:
            build: Any = SimpleNamespace(owners=[blog.spec("web")], is_confined=is_confined, _pins={})
            build.stack, build.variables = stack, App()
            build.fetch_pins = partial(SourceBuild.fetch_pins, build)
            return (await select_pins(Context(blog.client, CallbackReporter(None)), build, on_cluster=on_cluster))[
                "a#0"
            ]

        releases = blog.client.releases
        await blog.deploy(render(web=f"web@{FIRST}"))
        await releases.save_build("blog", pack_build(FIRST, "real", {"a#0": "a=1"}, is_trusted=True))
        with acting_as("ana"):
            await releases.save_build("blog", pack_build(FIRST, "forged", {"a#0": "a=2"}, is_trusted=True))
            assert "forged" not in await read_log(blog)
            await blog.deploy(render(web=f"web@{SECOND}"))
            await releases.save_build("blog", pack_build(SECOND, "", {"a#0": "a=2"}, is_trusted=True))
            assert await select(on_cluster=False, is_confined=True) == "a=2"
        assert await select(on_cluster=True, is_confined=True) == "a=2"
        assert await select(on_cluster=True, is_confined=False) == "a=1"
        assert await select(on_cluster=True, is_confined=True, stack="without-operators") == "a=1"
        assert await select(on_cluster=False, is_confined=True) == "a=1"

    run(test)


def test_build_records_are_limited_to_users_of_stack(run: Any) -> None:
    async def test(blog: Blog) -> None:
        releases, record = blog.client.releases, pack_build("", "text", {})
        await releases.save_build("shop", record)
        for user, error in (("ana", InvalidArgument), ("viewer", PermissionDenied)):
            with acting_as(user), pytest.raises(error):
                await releases.save_build("shop", record)
        with acting_as("ana"), pytest.raises(InvalidArgument, match="not in the stack"):
            await releases.read_build_log("shop")
        with acting_as("viewer"), pytest.raises(PermissionDenied):
            await releases.read_build_log("shop")
        assert [x.spec.payload for x in await blog.client.resources.list(Filters(kinds=(BUILD_KIND,)))] == [b""]

    run(test)


def test_build_records_are_bounded_and_removed_with_releases(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "RELEASES_MAX", 2)
    monkeypatch.setattr(control, "EMPTY_STACK_S", 0)
    monkeypatch.setattr(stored_builds, "BYTES_PER_STACK_MAX", 3500)
    monkeypatch.setattr(stored_builds, "UNDEPLOYED_STACKS_MAX", 0)

    async def test(blog: Blog) -> None:
        save = blog.client.releases.save_build
        for digest in (FIRST, SECOND, THIRD):
            await blog.deploy(render(web=f"web@{digest}"))
            await save("blog", BuildRecord(digest=digest, packed_log=bytes(1000)))
        await eventually(lambda: list_digests(blog) == [SECOND, THIRD])
        with pytest.raises(NotFound):
            await save("blog", BuildRecord(digest=FIRST))
        with pytest.raises(InvalidArgument):
            await save("blog", BuildRecord(packed_log=bytes(PACKED_BYTES_MAX + 1)))
        await save("blog", BuildRecord(packed_log=bytes(2000)))
        assert list_digests(blog) == ["", THIRD]
        await save("undeployed", BuildRecord())
        await blog.client.services.remove("blog_web")
        await eventually(lambda: all(each.name != BUILD_KIND for each in blog.state.extensions.values()))

    run(test)


def test_long_log_retains_start_and_end() -> None:
    log = BuildLog()
    for text in ("\x1b[1mhttps://a:b@example.org", *(os.urandom(50_000).hex() for _ in range(9)), "end"):
        log.add(text)
    record = pack_build("", log.text, {})
    assert len(log.text) <= LOG_LENGTH_MAX
    assert len(record.packed_log) <= 16 << 10
    assert record.unpack_log().startswith("https://***@example.org\n")
    assert record.unpack_log().endswith("\nend\n")


def test_invalid_record_is_read_within_limits() -> None:
    record = BuildRecord(packed_log=zlib.compress(b"a" * (8 << 20)), packed_pins=b"invalid")
    assert (len(record.unpack_log()), record.unpack_pins()) == (4 * LOG_LENGTH_MAX, {})
    assert pack_build("", "", {"a#0": "a=https://example.org", "b#0": "b=1"}).unpack_pins() == {"b#0": "b=1"}


def test_leader_without_input_digests_stores_log(run: Any, source: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    order = ControlConnection.order

    async def reject_digest(connection: Any, method: Any, request: Any) -> Any:
        if getattr(getattr(request, "record", None), "input_digest", ""):
            raise InvalidArgument.at("SaveBuildRequest.record.input_digest", UNKNOWN_FIELD)
        return await order(connection, method, request)

    async def test(blog: Blog) -> None:
        await deploy(blog, source, "env")
        assert (await read_log(blog)).endswith("acme 3\n")

    monkeypatch.setattr(ControlConnection, "order", reject_digest)
    run(test)
