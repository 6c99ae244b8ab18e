"""Tests that a write can't introduce an invalid stack name, and that stored names keep working."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.specs import Annotations, NetworkSpec, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.simulated_control import client_of

INVALID = "b;touch X;#"


def in_stack(stack: str, name: str = "web") -> ServiceSpec:
    return replace(a_service_spec(), annotations=Annotations(name=name, labels={STACK_LABEL: stack}))


def call(swarm: MemorySwarm, act: Callable[[Client], Awaitable[object]]) -> None:
    async def run() -> None:
        async with client_of(swarm) as client:
            await act(client)

    asyncio.run(run())


@pytest.mark.parametrize("stack", [INVALID, "a\nb", "\x1b[2J", "-f", "a b"])
def test_invalid_stack_label_is_rejected(stack: str) -> None:
    swarm, spec = MemorySwarm(1), in_stack(stack, "old")
    swarm.create_service(name="old")
    for write in (
        lambda client: client.services.create(in_stack(stack)),
        lambda client: client.services.update("old", lambda _: spec),
        lambda client: client.networks.create(NetworkSpec(annotations=spec.annotations)),
    ):
        with pytest.raises(InvalidArgument, match="is not a valid stack name"):
            call(swarm, write)


@pytest.mark.parametrize("stack", ["", "My_Shop-2", "example.org", "shop_"])
def test_docker_stack_name_is_accepted(stack: str) -> None:
    swarm = MemorySwarm(1)
    call(swarm, lambda client: client.services.create(in_stack(stack)))
    assert swarm.service().spec.annotations.labels[STACK_LABEL] == stack


def test_stored_stack_with_invalid_name_can_be_changed() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(in_stack(INVALID))
    call(swarm, lambda client: client.services.scale("web", 2))
    assert len(swarm.running()) == 2
