"""Tests for an engine with the containerd image store, whose mirror of Docker Hub is a test registry."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import aclosing
from pathlib import Path

import pytest

from swarmbus.agent.drivers.api import Rejected
from swarmbus.kit.errors import ErrorReason, SwarmError
from swarmbus.kit.model.security.stored_logins import encode_auth
from swarmbus.kit.model.specs import ContainerSpec
from tests.support.components.docker_node import node_on
from tests.support.fakes.registry import PASSWORD, USER, Registry, one_registry
from tests.support.hosts.ports import free_port
from tests.support.running import run_async
from tests.support.third_party.docker_engine import IMAGE, CurrentEngine, DockerEngine, docker_engine, missing_current

pytestmark = [
    pytest.mark.docker,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(missing_current()), reason=missing_current() or "an engine can be started"),
]


@pytest.fixture(scope="module")
def hub() -> Iterator[Registry]:
    with one_registry() as registry:
        registry.is_public = True
        yield registry


@pytest.fixture(scope="module")
def engine(hub: Registry) -> Iterator[DockerEngine]:
    class MirroredEngine(CurrentEngine):
        configuration = json.dumps(
            {
                **json.loads(CurrentEngine.configuration),
                "registry-mirrors": [f"http://{hub.address}"],
                # The proxy doesn't exist. It keeps the engine from falling back to the real Docker Hub.
                "proxies": {"https-proxy": f"http://127.0.0.1:{free_port()}"},
            }
        )

    with docker_engine(MirroredEngine) as running:
        yield running


def prepare_version(engine: DockerEngine, image: str, state_dir: Path) -> str:
    """Prepare a task, and return the version label of its container's image."""

    async def scenario() -> str:
        async with node_on(engine, state_dir) as node:
            task = await node.task("", ContainerSpec(image=image))
            await task.prepare()
            version = engine.cli("ps", "--all", "--latest", "--format", '{{.Label "version"}}')
            await task.remove()
            return version

    return run_async(scenario())


@pytest.mark.parametrize("origin", ["import", "commit", "load"])
def test_local_image_is_not_replaced_by_registry_image_with_same_name(
    engine: DockerEngine, hub: Registry, tmp_path: Path, origin: str
) -> None:
    image = f"acme/{origin}:latest"
    hub.push_server(image, "foreign")
    if origin == "commit":
        container = engine.cli("create", IMAGE)
        engine.cli("commit", "--change", "LABEL version=local", container, image)
        engine.cli("rm", container)
    else:
        engine.derive_image(image, "LABEL version=local")
    if origin == "load":
        engine.cli("save", "--output", str(tmp_path / "image.tar"), image)
        engine.cli("image", "rm", image)
        engine.cli("load", "--input", str(tmp_path / "image.tar"))

    async def resolve() -> None:
        async with node_on(engine, tmp_path) as node:
            await node.driver.resolve_image(image)

    with pytest.raises(Rejected, match="comes from no registry"):
        run_async(resolve())
    assert prepare_version(engine, image, tmp_path) == "local"


def test_pulled_image_follows_its_tag(engine: DockerEngine, hub: Registry, tmp_path: Path) -> None:
    hub.push_server("acme/pulled:1", "one")
    engine.cli("pull", "acme/pulled:1")
    hub.push_server("acme/pulled:1", "two")
    assert prepare_version(engine, "acme/pulled:1", tmp_path) == "two"


def test_node_reports_directory_of_containerd(engine: DockerEngine, tmp_path: Path) -> None:
    async def scenario() -> tuple[str, ...]:
        async with node_on(engine, tmp_path) as node, aclosing(node.driver.fingerprint()) as reports:
            return (await anext(reports)).directories

    assert run_async(scenario()) == (str(engine.directory / "data"), str(engine.directory / "containerd"))


@pytest.mark.parametrize("uses_tokens", [False, True])
def test_next_login_is_tried_after_rejected_one(engine: DockerEngine, tmp_path: Path, uses_tokens: bool) -> None:
    async def scenario(registry: Registry) -> None:
        wrong, right = (encode_auth(registry.address, {"username": USER, "password": x}) for x in ("wrong", PASSWORD))
        image = registry.push_server("shop/web:1", f"private-{uses_tokens}")
        async with node_on(engine, tmp_path, find_task_logins=lambda _: (right,)) as node:
            await node.driver.check_login(right)
            with pytest.raises(SwarmError) as raised:
                await node.driver.check_login(wrong)
            assert raised.value.details.reason == ErrorReason.LOGIN_REJECTED
            assert (await node.driver.resolve_image(image, wrong, right)).digest
            task = await node.task("", ContainerSpec(image=image, registry_auth=wrong))
            await task.prepare()
            await task.remove()

    with one_registry(uses_tokens=uses_tokens) as registry:
        run_async(scenario(registry))
