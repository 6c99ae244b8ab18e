"""Tests that an operator can't direct a node's registry requests at loopback or link-local addresses.

The leader has no agents, and the engine and the resolver are fakes, so no test here uses the network.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.agent.drivers.docker.attach import EngineError
from swarmbus.agent.drivers.docker.images import ImagePuller
from swarmbus.agent.drivers.docker.registry_check import check_registry_address
from swarmbus.agent.shell.images import ImageDigestResolver
from swarmbus.dispatcher.core.permissions.logins import check_login_change
from swarmbus.dispatcher.core.permissions.operator_volumes import has_operator_registry
from swarmbus.kit.errors import InvalidArgument, PermissionDenied
from swarmbus.kit.messages import control, images
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from tests.support.components.user_requests import OPERATOR, SITE_OPERATOR, build_spec, build_state, send
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.running import run_async
from tests.unit.agent.test_docker_images import OLD, SHOP, Engine
from tests.unit.dispatcher.test_host_volumes import apply, update

LOCAL = """
    localhost localhost:5000 LOCALHOST localhost.:80 a.localhost 127.0.0.1:5000 127.0.0.2:4250 127.0.0.1:42500 127.1
    0177.0.0.1 0x7f.1 0X7F000001 2130706433:80 0:80 0.0.0.0 169.254.1.1 169.254.257 [::1] [::]:80 [0:0:0:0:0:0:0:1]:80
    [::ffff:7f00:1]:80 [64:ff9b::a9fe:101] [FE80::1]:80
""".split()  # noqa: SIM905 - a list would need a line for each


def running(image: str, name: str = "site_web", **container: Any) -> ServiceSpec:
    spec = build_spec(name, **container)
    return replace(spec, task=replace(spec.task, container=replace(spec.task.container, image=image)))


@pytest.mark.parametrize("registry", LOCAL)
def test_operator_cannot_run_or_resolve_image_of_local_registry(registry: str) -> None:
    image = f"{registry}/shop:1"
    for user in (OPERATOR, SITE_OPERATOR):
        for method, request in (
            (control.CREATE_SERVICE, control.CreateServiceRequest(spec=running(image, "site_new"))),
            (control.UPDATE_SERVICE, update(spec=running(image))),
            (images.RESOLVE, images.ResolveImage(image=image)),
        ):
            with pytest.raises((PermissionDenied, InvalidArgument), match=r"link-local|not an image of your stacks"):
                send(user, method, request, Service(id="s1", spec=running(SHOP)))


@pytest.mark.parametrize("registry", ["127.0.0.1:4250", "10.0.0.1:5000", "127.example.org", "team"])
def test_operator_can_use_image_store_and_other_registries(registry: str) -> None:
    request = control.CreateServiceRequest(spec=running(f"{registry}/shop:1"))
    assert send(OPERATOR, control.CREATE_SERVICE, request).service.name == "site_web"


def test_operator_keeps_local_image_that_admin_chose() -> None:
    stored = Service(id="s1", spec=running("localhost:5000/shop:1"))
    state = apply(control.UPDATE_SERVICE, update(spec=running("localhost:5000/shop:1", env=("A=1",))), stored)
    assert not has_operator_registry(state, state.spec("s1", 2))
    with pytest.raises(PermissionDenied, match="link-local"):
        apply(control.UPDATE_SERVICE, update(spec=running("localhost:5000/other:1")), stored)


def test_operator_cannot_log_in_to_local_registry() -> None:
    with pytest.raises(PermissionDenied, match="link-local"):
        check_login_change(build_state(), OPERATOR, "127.1:5000", "site", is_removal=False)


def test_node_checks_registry_only_after_change_by_operator() -> None:
    stored = Service(id="s1", spec=running(SHOP))
    restarted = replace(stored.spec, task=replace(stored.spec.task, force_update=1))
    for spec, expected in ((restarted, False), (running("other.example/shop:1"), True)):
        state = apply(control.UPDATE_SERVICE, update(spec=spec), stored)
        assert has_operator_registry(state, state.spec("s1", 2)) == expected


def pull(engine: Engine, *addresses: str, has_proxy: bool = False, checks_registry: bool = True) -> str:
    async def resolve(host: str) -> Sequence[str]:
        assert host == "reg.example"
        if not addresses:
            raise socket.gaierror("unknown name")
        return addresses

    check = partial(check_registry_address, has_proxy=has_proxy, resolve=resolve)
    puller = ImagePuller(engine, engine.clock, check_registry=check)
    return run_async(puller.ensure_image(SHOP, (), lambda _: None, checks_registry=checks_registry))


@pytest.mark.parametrize("addresses", [("127.0.1.1",), ("192.0.2.1", "::1"), ("fe80::1%eth0",), ("169.254.1.1",), ()])
def test_node_sends_no_request_when_name_may_be_local(addresses: tuple[str, ...]) -> None:
    engine = Engine(ManualClock())
    with pytest.raises(EngineError, match=r"registry reg\.example"):
        pull(engine, *addresses)
    engine.keep(SHOP, OLD)
    assert "from this node's cache" in pull(engine, *addresses)
    assert engine.pulls == []


def test_node_pulls_from_remote_registry_through_proxy_or_for_admin() -> None:
    engine = Engine(ManualClock())
    pull(engine, "192.0.2.1")
    pull(engine, has_proxy=True)
    pull(engine, "127.0.1.1", checks_registry=False)
    assert len(engine.pulls) == 3


@pytest.mark.parametrize("checks_login", [False, True])
def test_node_checks_registry_before_lookup(checks_login: bool) -> None:
    async def resolve(_: str) -> Sequence[str]:
        return ["127.0.1.1"]

    async def call(_: object, result: images.ImageResult) -> None:
        results.append(result)

    results: list[images.ImageResult] = []
    driver = SimpleNamespace(check_registry=partial(check_registry_address, has_proxy=False, resolve=resolve))
    owner: Any = SimpleNamespace(spawn=lambda _, work: run_async(work))
    image = "reg.example" if checks_login else SHOP
    question = images.ImageQuestion(question_id="q", image=image, checks_login=checks_login, checks_registry=True)
    ImageDigestResolver(SimpleNamespace(call=call), lambda _: driver, owner).handle_request(question)
    assert "registry reg.example resolves to a loopback" in results[0].error
