"""Tests that a renamed service doesn't lose its ports' protections if a client renames it in separate requests."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.deployments import check_deployment
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.deployments import CheckDeploymentRequest
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.model.specs import Annotations, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm
from tests.support.simulated.simulated_control import client_of
from tests.unit.dispatcher.test_port_protections import ALLOW, LOGIN, build_spec, start

HOUR_S, MONTH_S = 3600.0, 30 * 86400.0
SITE = "8080:80,host=a.test"


def build_member(name: str, *ports: str, image: str = "site:1") -> ServiceSpec:
    annotations = Annotations(name=name, labels={STACK_LABEL: name.partition("_")[0]})
    return replace(build_spec(*ports, image=image), annotations=annotations)


def create(swarm: MemorySwarm, spec: ServiceSpec, *, is_removed: bool = False, **options: object) -> None:
    async def send() -> None:
        async with client_of(swarm) as client:
            service = await client.services.create(spec, **options)
            if is_removed:
                await client.services.remove(service.id)

    run_async(send())


def start_after_removal(port: str = LOGIN, elapsed_s: float = 0.0) -> MemorySwarm:
    swarm = start()
    create(swarm, build_member("shop_old", port), is_removed=True)
    swarm.now += elapsed_s
    swarm.become_leader()
    return swarm


@pytest.mark.parametrize(
    ("port", "elapsed_s", "new"),
    [
        (LOGIN, 0.0, build_member("shop_new", "8080:81", image="other")),
        (f"{SITE},{ALLOW}", 0.0, build_member("shop_new", SITE)),
        (f"{SITE},{ALLOW}", 0.0, build_member("shop_new", "8080:80")),
        (LOGIN, HOUR_S, build_member("shop_new", "8080:80", image="site:2")),
        (LOGIN, HOUR_S, build_member("shop_old", "8080:80", image="other")),
    ],
)
def test_successor_loses_protection_only_on_request(port: str, elapsed_s: float, new: ServiceSpec) -> None:
    swarm = start_after_removal(port, elapsed_s)
    plan = CheckDeploymentRequest(stack="shop", services=(PlannedService(name=new.annotations.name, spec=new),))
    with pytest.raises(FailedPrecondition, match=r"would remove .* of shop_old, which moves to"):
        create(swarm, new)
    with pytest.raises(FailedPrecondition, match="would remove"):
        run_to_completion(check_deployment(swarm.state, plan, swarm.now, None))
    run_to_completion(check_deployment(swarm.state, replace(plan, drops_protections=True), swarm.now, None))
    with pytest.raises(FailedPrecondition, match="would remove"):
        create(swarm, new, drop_settings=("tls",))
    create(swarm, new, drop_settings=True if elapsed_s else ("allow", "basic-auth"))
    assert not swarm.state.resources


@pytest.mark.parametrize(
    ("port", "elapsed_s", "new"),
    [
        (LOGIN, 0.0, build_member("shop_new", LOGIN)),
        (LOGIN, 0.0, build_member("shop_new", "8081:80")),
        (LOGIN, 0.0, build_member("blog_web", "8080:80")),
        (f"{SITE},{ALLOW}", 0.0, build_member("shop_new", "8080:80,host=b.test")),
        (LOGIN, HOUR_S, build_member("shop_new", "8080:80", image="other")),
        (LOGIN, MONTH_S, build_member("shop_old", "8080:80")),
    ],
)
def test_released_port_needs_no_request_for_other_use(port: str, elapsed_s: float, new: ServiceSpec) -> None:
    create(start_after_removal(port, elapsed_s), new)


def test_expired_record_is_removed_with_next_change_of_ports() -> None:
    swarm = start_after_removal(elapsed_s=MONTH_S)
    assert swarm.state.resources
    create(swarm, build_member("blog_web", "9090:80"))
    assert not swarm.state.resources


def test_port_that_moves_between_existing_services_keeps_protection() -> None:
    async def move() -> None:
        async with client_of(start()) as client:
            await client.services.create(build_member("shop_old", LOGIN))
            await client.services.create(build_member("shop_new"))
            await client.services.update("shop_old", lambda _: build_member("shop_old"))
            with pytest.raises(FailedPrecondition, match="of shop_old, which moves to shop_new"):
                await client.services.update("shop_new", lambda _: build_member("shop_new", "8080:80"))
            await client.services.update("shop_old", lambda _: build_member("shop_old", "8080:80"))

    run_async(move())
