"""Tests that a service with maximum-length placement and mount lists is scheduled, and that longer lists are rejected.

A stored spec affects every leader. Without limits, 15,000 preferences crash each leader, and 300 mounts starve all
other work.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.warnings import TOO_LARGE, collect_volume_warnings
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    CronSchedule,
    EndpointSpec,
    GenericResource,
    IngressConfig,
    Mount,
    Placement,
    PortConfig,
    ReplicatedJob,
    ResourceRequirements,
    Resources,
    SpreadPreference,
    TaskSpec,
)
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.validation.list_limits import STRICT_LISTS
from swarmbus.kit.model.validation.validate import PATH_LENGTH_MAX
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.unvalidated_services import store_unvalidated


def with_placement(**fields: object) -> TaskSpec:
    return TaskSpec(driver="fake", placement=Placement(**fields))  # type: ignore[arg-type]


def with_constraints(count: int) -> TaskSpec:
    return with_placement(constraints=tuple(f"node.labels.a{number}!=b" for number in range(count)))


def with_anti_affinity(count: int) -> TaskSpec:
    return with_placement(anti_affinity=tuple(f"s{number}" for number in range(count)))


def with_preferences(count: int) -> TaskSpec:
    return with_placement(
        preferences=tuple(SpreadPreference(descriptor=f"node.labels.a{number}") for number in range(count))
    )


def with_mounts(count: int) -> TaskSpec:
    mounts = (Mount(type=MountType.VOLUME, source=f"v{number}", target=f"/v{number}") for number in range(count))
    return TaskSpec(driver="fake", container=ContainerSpec(mounts=tuple(mounts)))


def with_generic_resources(count: int) -> TaskSpec:
    generic = tuple(GenericResource(kind=f"k{number}", count=1) for number in range(count))
    return TaskSpec(driver="fake", resources=ResourceRequirements(reservations=Resources(generic=generic)))


@pytest.mark.parametrize(
    ("make", "limit"),
    [
        (with_constraints, STRICT_LISTS["constraints"]),
        (with_anti_affinity, STRICT_LISTS["constraints"]),
        (with_preferences, STRICT_LISTS["preferences"]),
        (with_mounts, STRICT_LISTS["mounts"]),
        (with_generic_resources, STRICT_LISTS["constraints"]),
    ],
)
def test_placement_and_mount_lists_are_accepted_up_to_length_limit(make: object, limit: int) -> None:
    assert callable(make)
    swarm = MemorySwarm(10)
    swarm.settle()
    with pytest.raises(InvalidArgument, match=f"at most {limit} values"):
        swarm.create_service(a_service_spec(task=make(limit + 1)))
    swarm.create_service(a_service_spec(replicas=10, task=make(limit)))
    swarm.settle()
    assert len(swarm.running()) == (0 if make is with_generic_resources else 10)


def test_overlong_volume_name_is_rejected() -> None:
    """The name becomes part of the stored volume's ID, so an overlong name would block every leader."""
    swarm = MemorySwarm(2)
    swarm.settle()
    for source in ("v" * PATH_LENGTH_MAX, '{{index .Service.Labels "long"}}'):
        mount = Mount(type=MountType.VOLUME, source=source, target="/v")
        task = TaskSpec(driver="fake", container=ContainerSpec(mounts=(mount,)))
        annotations = Annotations(name=f"s{len(source)}", labels={"long": "v" * 300_000})
        store_unvalidated(swarm, a_service_spec(task=task, annotations=annotations))
    swarm.settle()
    assert not swarm.state.local_volumes
    with pytest.raises(InvalidArgument, match="characters"):
        swarm.create_service(a_service_spec(task=TaskSpec(driver="fake", container=long_mount())))


def long_mount() -> ContainerSpec:
    return ContainerSpec(mounts=(Mount(type=MountType.VOLUME, source="v" * (PATH_LENGTH_MAX + 1), target="/v"),))


def test_overlong_cron_schedule_is_rejected() -> None:
    mode = ReplicatedJob(schedule=CronSchedule(cron=f"{'1,' * 1000}1 * * * *"))
    with pytest.raises(InvalidArgument, match="more than 1000 characters"):
        MemorySwarm(1).create_service(a_service_spec(mode=mode))


@pytest.mark.parametrize(
    ("labels", "ingress", "reason"),
    [
        ({f"label{number}": "" for number in range(5000)}, IngressConfig(), "at most 20 ports with these labels"),
        ({"swarmbus.ingress.80.path": "/," * 50_000 + "/"}, IngressConfig(), "at most 9 ports with these labels"),
        ({}, IngressConfig(tls_secret="certificate"), "at most 100 ports with a certificate"),
    ],
)
def test_service_is_rejected_when_port_options_exceed_complexity_limits(
    labels: dict[str, str], ingress: IngressConfig, reason: str
) -> None:
    endpoint = EndpointSpec(ports=(PortConfig(target_port=80, ingress=ingress),) * 1000)
    with pytest.raises(InvalidArgument, match=reason):
        MemorySwarm(1).create_service(
            a_service_spec(annotations=Annotations(name="web", labels=labels), endpoint=endpoint)
        )


def test_port_label_with_many_values_is_read_in_linear_time() -> None:
    """Copying the list for each value takes several minutes."""
    http = effective_port(PortConfig(target_port=80), {"swarmbus.ingress.80.path": "/," * 350_000 + "/"}).ingress.http
    assert http is not None
    assert len(http.paths) == 350_001


@pytest.mark.parametrize(
    ("mounts", "services", "is_checked"), [(STRICT_LISTS["mounts"], 5, True), (4000, 1, False), (1, 3000, False)]
)
def test_volume_warning_check_is_skipped_when_request_is_too_large(
    mounts: int, services: int, is_checked: bool
) -> None:
    specs = [replace(a_service_spec("db", replicas=1), task=with_mounts(mounts))] * services
    notices = collect_volume_warnings(MemorySwarm().state, specs, removed=())
    assert notices
    assert (TOO_LARGE not in notices) is is_checked
