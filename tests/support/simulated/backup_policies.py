"""Builds and changes backup jobs in an in-memory cluster, through the leader's own functions."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import SimpleNamespace

from msgspec.structs import replace

from swarmbus.features.databases.workflows.remote_backup import select_policies
from swarmbus.features.recovery.core.cluster_policies import list_wanted_policies
from swarmbus.features.volume_backups.core.cluster_location import ClusterDestination
from swarmbus.features.volume_backups.core.job_specs import build_job_spec
from swarmbus.features.volume_backups.core.stored_policies import (
    attach_policy,
    list_saved_policies,
    read_policy,
    update_policy,
)
from swarmbus.features.volume_backups.policies import BackupPolicy, UpdatePolicyRequest
from swarmbus.kit.model.objects import Secret, Service
from swarmbus.kit.model.specs import Annotations, SecretSpec, ServiceSpec
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Op, build_update_op
from swarmbus.migrations.steps import STEPS
from tests.support.simulated.convergence import MemorySwarm

_ANY_SECRET = SimpleNamespace(
    find_secret_by_name=lambda name: Secret(id=name, spec=SecretSpec(annotations=Annotations(name=name)))
)


def build_job(name: str, policy: BackupPolicy, current: ServiceSpec | None = None) -> ServiceSpec:
    """Return a policy's job. The ID of each secret is its name."""
    return build_job_spec(_ANY_SECRET, name, policy, current)


def list_wanted_jobs(state: StoreState, destination: ClusterDestination) -> list[ServiceSpec]:
    specs = []
    for name, policy in list_wanted_policies(state, destination).items():
        job = state.find_service_by_name(name)
        specs.append(attach_policy(state, job.id if job else "", build_job(name, policy, job and job.spec), policy)[0])
    return specs


def create_cluster_job(swarm: MemorySwarm, destination: ClusterDestination) -> str:
    """Create the only cluster job that the volumes need, and return its name."""
    [(name, policy)] = list_wanted_policies(swarm.state, destination).items()
    request = UpdatePolicyRequest(name=name, policy=policy)
    assert swarm.write(*update_policy(swarm.state, request, f"id-{name}", swarm.now).ops).conflict is None
    swarm.settle()
    return name


def change_policy(
    swarm: MemorySwarm, name: str, change: Callable[[BackupPolicy], BackupPolicy], *, starts_run: bool = False
) -> None:
    old = read_policy(swarm.state, swarm.service(name))
    request = UpdatePolicyRequest(name=name, policy=change(old), base=old, starts_run=starts_run)
    assert swarm.write(*update_policy(swarm.state, request, "unused", swarm.now).ops).conflict is None
    swarm.settle()


def reopen_migration(state: StoreState) -> Op:
    """Return the write after which new jobs have no records, as while 0.5.0 may lead."""
    return build_update_op(replace(state.cluster, migrated=0))


def record_migration(state: StoreState) -> Op:
    """Return the write after which jobs have records, as in a new cluster."""
    return build_update_op(replace(state.cluster, migrated=len(STEPS)))


def list_database_jobs(services: Iterable[Service], name: str) -> list[Service]:
    return [each.job for each in select_policies(list_saved_policies(list(services)), name)]
