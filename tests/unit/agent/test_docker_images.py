"""Tests for which image a container gets, and when its registry is queried."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from swarmbus.agent.drivers.api import NoSpace, Rejected, Temporary
from swarmbus.agent.drivers.docker.attach import EngineError
from swarmbus.agent.drivers.docker.containerd import DEFAULT_ROOT, find_image_directory, is_from_registry
from swarmbus.agent.drivers.docker.images import (
    REGISTRY_TIMEOUT_S,
    SHORT_TIMEOUT_PERIOD_S,
    SHORT_TIMEOUT_S,
    ImagePuller,
)
from swarmbus.agent.drivers.docker.state import EngineInfo, LocalImage
from swarmbus.agent.drivers.docker.task import DockerController, build_prepare_error
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.specs import ContainerSpec
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.running import run_async
from tests.unit.agent import test_docker_spec

SHOP = "reg.example/shop:1"
OLD, NEW = "sha256:" + "1" * 64, "sha256:" + "2" * 64


class Engine:
    """A fake engine whose registry has the image with the digest ``remote_digest``."""

    def __init__(self, clock: ManualClock, remote_digest: str = NEW) -> None:
        self.clock = clock
        self.remote_digest = remote_digest
        self.local_images: dict[str, LocalImage] = {}
        self.error: SwarmError | None = None
        self.is_silent = False
        self.pulls: list[float | None] = []
        """The timeout for the registry's first response, for each pull."""

    def keep(self, image: str, digest: str, *, pulled: bool = True) -> None:
        """Add an image to the engine's local images."""
        repository = image.partition("@")[0].rpartition(":")[0]
        self.local_images[image] = LocalImage(id=digest, digests=[f"{repository}@{digest}"] if pulled else [])

    async def find_image(self, image: str) -> LocalImage | None:
        return self.local_images.get(image)

    async def pull(
        self, image: str, registry_auth: str, on_progress: Callable[[str], None], *, timeout_s: float | None
    ) -> None:
        self.pulls.append(timeout_s)
        await asyncio.sleep(0)
        if self.is_silent:
            self.clock.advance(timeout_s or 0)
            raise EngineError("silence")
        self.clock.advance(1)
        if self.error is not None:
            raise self.error
        self.keep(image, self.remote_digest)


def need(engine: Engine, image: str, tasks: int = 1) -> list[str]:
    async def scenario() -> list[str]:
        images = ImagePuller(engine, engine.clock)
        return list(
            await asyncio.gather(
                *(images.ensure_image(image, (), lambda _: None, checks_registry=False) for _ in range(tasks))
            )
        )

    return run_async(scenario())


def test_tag_is_resolved_for_each_task_despite_local_image() -> None:
    engine = Engine(ManualClock())
    engine.keep(SHOP, OLD)
    assert need(engine, SHOP) == ["image 222222222222"]
    engine.remote_digest = OLD
    assert need(engine, SHOP) == ["image 111111111111"]
    assert engine.pulls == [REGISTRY_TIMEOUT_S, REGISTRY_TIMEOUT_S]


def test_image_pinned_by_digest_is_pulled_only_once() -> None:
    engine = Engine(ManualClock())
    image = f"{SHOP}@{NEW}"
    assert need(engine, image) == need(engine, image) == [""]
    assert engine.pulls == [None], "a required pull must have no timeout"


def test_concurrent_tasks_share_one_pull() -> None:
    engine = Engine(ManualClock())
    engine.keep(SHOP, OLD)
    assert need(engine, SHOP, tasks=8) == ["image 222222222222"] * 8
    assert len(engine.pulls) == 1


def test_cached_image_is_used_and_reported_when_registry_is_down() -> None:
    engine = Engine(ManualClock())
    engine.error = EngineError("connection refused")
    with pytest.raises(EngineError):
        need(engine, SHOP)
    engine.keep(SHOP, OLD)
    message = "image 111111111111 from this node's cache, because the pull failed: connection refused"
    assert need(engine, SHOP, tasks=2) == [message, message]
    assert len(engine.pulls) == 2
    engine.error = Temporary("the engine is away")
    with pytest.raises(Temporary):
        need(engine, SHOP)


def test_later_pulls_use_short_timeout_after_registry_fails_to_respond() -> None:
    engine = Engine(ManualClock())
    images = ImagePuller(engine, engine.clock)

    def needed(image: str) -> float | None:
        run_async(images.ensure_image(image, (), lambda _: None, checks_registry=False))
        return engine.pulls[-1]

    for image in (SHOP, "other.example/shop:1"):
        engine.keep(image, OLD)
    engine.is_silent = True
    assert [needed(SHOP) for _ in range(3)] == [REGISTRY_TIMEOUT_S, SHORT_TIMEOUT_S, SHORT_TIMEOUT_S]
    assert needed("other.example/shop:1") == REGISTRY_TIMEOUT_S, "another registry must still get the full timeout"
    engine.clock.advance(SHORT_TIMEOUT_PERIOD_S)
    assert needed(SHOP) == REGISTRY_TIMEOUT_S, "a registry that may only have been slow must be retried"
    engine.is_silent = False
    assert needed(SHOP) == SHORT_TIMEOUT_S
    assert engine.local_images[SHOP].id == NEW


def test_task_of_operator_is_rejected_before_pull_when_its_registry_is_local() -> None:
    store, check = Engine(ManualClock()), AsyncMock(side_effect=EngineError("resolves to loopback"))
    engine = AsyncMock(**{"get_features.return_value": test_docker_spec.NEW, "inspect.return_value": None})
    context = Mock(checks_task_registry=lambda _: True, find_task_logins=lambda _: ())
    puller, bundle = (
        ImagePuller(store, store.clock, check_registry=check),
        test_docker_spec.bundle_of(ContainerSpec(image=SHOP)),
    )
    with pytest.raises(Rejected, match="resolves to loopback"):
        run_async(DockerController(engine, puller, bundle, context, Mock()).prepare())
    assert not store.pulls


def test_locally_built_image_is_not_pulled_from_docker_hub() -> None:
    engine = Engine(ManualClock())
    engine.keep("shop:1", OLD, pulled=False)
    assert need(engine, "shop:1") == ["image 111111111111"]
    assert engine.pulls == []
    engine.keep(SHOP, OLD, pulled=False)
    assert need(engine, SHOP) == ["image 222222222222"], "an image that names a registry must be pulled from it"


@pytest.mark.parametrize(
    ("engine_message", "is_disk_full"),
    [
        ("failed to register layer: write /usr/lib/x: no space left on device", True),
        ("denied: no room for 53 MB more in /var/lib: images may take 20 MB there", True),
        ("unexpected status from GET request to http://127.0.0.1:4250/v2/x: 507 Insufficient Storage", True),
        ("manifest for shop:9 not found: manifest unknown", False),
    ],
)
def test_full_disk_error_is_distinguished_from_missing_image(engine_message: str, *, is_disk_full: bool) -> None:
    assert isinstance(build_prepare_error(engine_message), NoSpace) is is_disk_full


@pytest.mark.parametrize(
    ("errors", "tried", "reported"),
    [
        ({}, ["own", "stack", "node", ""], "unauthorized: own; the helper failed"),
        ({"stack": "manifest unknown"}, ["own", "stack", "node", ""], "manifest unknown; the helper failed"),
        ({"": "name unknown"}, ["own", "stack", "node", ""], "unauthorized: own; the helper failed"),
        ({"own": "dial tcp: permission denied"}, ["own"], "dial tcp: permission denied"),
    ],
)
def test_logins_are_tried_in_order_while_registry_responds(
    errors: dict[str, str], tried: list[str], reported: str
) -> None:
    sent = []

    async def find_node_logins(image: str) -> tuple[list[str], str]:
        return ["stack", "node"], "the helper failed"

    async def request(login: str) -> None:
        sent.append(login)
        raise EngineError(errors.get(login, f"unauthorized: {login}"))

    images = ImagePuller(Engine(ManualClock()), ManualClock(), find_node_logins)
    with pytest.raises(EngineError) as raised:
        run_async(images.try_logins(SHOP, ("own", "", "stack", "own"), request))
    assert (sent, raised.value.message) == (tried, reported)


def test_pull_is_not_repeated_with_other_logins_when_download_fails() -> None:
    class FailingEngine(Engine):
        async def pull(self, image: str, registry_auth: str, on_progress: Callable[[str], None], **_: object) -> None:
            self.pulls.append(None)
            on_progress("0 of 3 layers")
            raise EngineError("no space left on device")

    engine = FailingEngine(ManualClock())
    with pytest.raises(EngineError, match="no space"):
        run_async(
            ImagePuller(engine, engine.clock).ensure_image(
                SHOP, ("own", "stack"), lambda _: None, checks_registry=False
            )
        )
    assert len(engine.pulls) == 1


CONTAINERD = EngineInfo(storage_status=[["driver-type", "io.containerd.snapshotter.v1"]])


@pytest.mark.parametrize(
    ("info", "api", "identity", "is_pulled"),
    [
        (CONTAINERD, (1, 53), {"Pull": [{"Repository": "docker.io/acme/site"}]}, True),
        (CONTAINERD, (1, 53), {"Build": [{"Ref": "x"}]}, False),
        (CONTAINERD, (1, 53), None, False),
        (CONTAINERD, (1, 45), None, True),
        (EngineInfo(), (1, 53), None, True),
    ],
)
def test_origin_of_image_with_digest_depends_on_image_store(
    info: EngineInfo, api: tuple[int, int], identity: object, is_pulled: bool
) -> None:
    image = msgspec.convert({"Id": OLD, "RepoDigests": [f"acme/site@{OLD}"], "Identity": identity}, LocalImage)
    assert run_async(is_from_registry(image, info, api)) is is_pulled


def test_default_image_directory_is_reported_when_containerd_cannot_be_queried() -> None:
    assert [run_async(find_image_directory(each)) for each in (CONTAINERD, EngineInfo())] == [DEFAULT_ROOT, ""]
