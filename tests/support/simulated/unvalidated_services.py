"""Stores a service without validating it, as a release with fewer checks could have done."""

from __future__ import annotations

from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.state.transaction import create
from tests.support.simulated.convergence import MemorySwarm


def store_unvalidated(swarm: MemorySwarm, spec: ServiceSpec) -> Service:
    """Write a service directly to the store."""
    service = Service(id=ServiceId(f"id-{spec.annotations.name}"), spec=spec)
    assert swarm.write(create(service), create(build_spec_version(service))).conflict is None
    return service
