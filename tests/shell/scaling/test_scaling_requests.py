"""Tests the client's scaling calls against the leader's real decisions, in virtual time."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace

from swarmbus import Autoscale, CanaryStep, Client, FailedPrecondition, InvalidArgument, QuotaLimits, ScaleTarget
from swarmbus.dispatcher.core.control.services import update_service
from swarmbus.kit.convergence.tracker import Convergence, Progress, Stage
from swarmbus.kit.messages.control import UpdateServiceRequest
from swarmbus.kit.messages.quotas import CheckQuotasRequest, PlannedService
from swarmbus.kit.model.specs import (
    Annotations,
    Mount,
    Replicated,
    ResourceRequirements,
    Resources,
    ServiceSpec,
    UpdateConfig,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType, TaskState
from swarmbus.kit.model.workloads.scaling import get_desired_replicas, with_fixed_replicas
from swarmbus.operations.scaling import find_canary_task_ids, parse_service_size, scale_service
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.simulated_control import client_of
from tests.unit.dispatcher.test_cluster_restores import restored

NAME = "site_web"
RANGE = Autoscale(min_replicas=2, max_replicas=10, targets=(ScaleTarget(metric="cpu", value=1),))
MANUAL = UpdateConfig(canary=(CanaryStep(percent=25, is_manual=True), CanaryStep(percent=50, is_manual=True)))
CPU = 10**9


def with_client(test: Callable[[MemorySwarm, Client], Awaitable[None]]) -> Callable[[], None]:
    async def run() -> None:
        swarm = MemorySwarm()
        swarm.add_node("n1", cpus=1000)
        async with client_of(swarm) as client:
            await test(swarm, client)

    return lambda: run_async(run())


def build_spec(cpus: int = 0, **fields: object) -> ServiceSpec:
    spec = a_service_spec(annotations=Annotations(name=NAME, labels={STACK_LABEL: "site"}), **fields)
    return replace(
        spec, task=replace(spec.task, resources=ResourceRequirements(reservations=Resources(nano_cpus=cpus * CPU)))
    )


def get_progress(swarm: MemorySwarm, **options: bool) -> Progress:
    service = swarm.service(NAME)
    tasks, specs = swarm.state.tasks_of_service(service.id), swarm.state.get_spec_versions(service.id)
    return Convergence(service, tasks.values(), specs.values(), **options).progress()


async def start_canary(swarm: MemorySwarm, client: Client) -> None:
    await client.services.create(build_spec(replicas=4, update=MANUAL))
    await client.services.update(NAME, lambda _: build_spec(replicas=4, update=MANUAL, image="v2"))
    swarm.advance_time(10)


@with_client
async def test_leader_normalizes_replicas_and_rejects_change_that_autoscaling_would_ignore(
    swarm: MemorySwarm, client: Client
) -> None:
    with pytest.raises(InvalidArgument, match="cannot be set while autoscaling"):
        await client.services.create(build_spec(replicas=3, autoscale=RANGE))
    assert (await client.services.create(build_spec(autoscale=RANGE))).spec.mode == Replicated(replicas=10)
    assert (get_progress(swarm).stage, get_progress(swarm).desired) == (Stage.CONVERGED, 2)
    with pytest.raises(InvalidArgument, match="cannot be set while autoscaling"):
        await client.services.update(NAME, lambda spec: replace(spec, mode=Replicated(replicas=1)))
    wider = await client.services.update(NAME, lambda spec: replace(spec, autoscale=replace(RANGE, max_replicas=14)))
    assert wider.spec.mode == Replicated(replicas=14)


@with_client
async def test_scale_pins_resumes_and_sets_range(swarm: MemorySwarm, client: Client) -> None:
    await client.services.create(build_spec(autoscale=RANGE))
    pinned, notices = await scale_service(client, NAME, parse_service_size("5", ""))
    assert (pinned.spec.autoscale.is_pinned, get_desired_replicas(pinned)) == (True, 5)
    assert notices == ("site_web is pinned at 5; `swarmctl service scale site_web=auto` resumes autoscaling",)
    resumed, _ = await scale_service(client, NAME, parse_service_size("auto", ""))
    assert (resumed.spec.autoscale, get_desired_replicas(resumed)) == (RANGE, 5)
    ranged, _ = await scale_service(client, NAME, parse_service_size("6..14", ""))
    assert (ranged.spec.autoscale, get_progress(swarm).done) == (replace(RANGE, min_replicas=6, max_replicas=14), 6)
    await client.services.update(NAME, lambda spec: replace(spec, autoscale=None))
    with pytest.raises(InvalidArgument, match="has no range"):
        await client.services.autoscale(NAME)


@with_client
async def test_update_cannot_remove_scaling_settings_without_naming_them(swarm: MemorySwarm, client: Client) -> None:
    for fields in ({"autoscale": RANGE}, {"metrics": {"n": "true"}}, {"update": MANUAL}):
        service = await client.services.create(build_spec(**fields))
        version = swarm.service(NAME).meta.version
        request = UpdateServiceRequest(
            service_id=service.id, version=version, spec=build_spec(), knows_port_policies=True
        )
        with pytest.raises(FailedPrecondition, match="upgrade the client"):
            update_service(swarm.state, request, swarm.now)
        assert (await client.services.put(service.id, version, build_spec())).spec == build_spec()
        await client.services.remove(NAME)


@with_client
async def test_quota_counts_maximum_replicas_and_canary_tasks(swarm: MemorySwarm, client: Client) -> None:
    await client.quotas.set("site", QuotaLimits(tasks=9))
    with pytest.raises(FailedPrecondition, match="tasks would be 10"):
        await client.services.create(build_spec(autoscale=RANGE))
    with pytest.raises(FailedPrecondition, match="tasks would be 12"):
        await client.services.create(build_spec(replicas=8, update=MANUAL))
    invalid = build_spec(update=UpdateConfig(canary=(CanaryStep(percent=float("nan")),)))
    await client.quotas.check(CheckQuotasRequest(stack="site", services=(PlannedService(name=NAME, spec=invalid),)))


@with_client
async def test_quota_counts_stable_reservation_for_slots_added_during_canary(
    swarm: MemorySwarm, client: Client
) -> None:
    await client.quotas.set("site", QuotaLimits(nano_cpus=8 * CPU))
    await client.services.create(build_spec(cpus=4))
    with pytest.raises(FailedPrecondition, match="cpu would be 40"):
        await client.services.update(NAME, lambda _: build_spec(replicas=10, update=MANUAL))


@with_client
async def test_wait_stops_at_each_manual_step_and_converges_after_promotion(swarm: MemorySwarm, client: Client) -> None:
    await start_canary(swarm, client)
    for step, canaries in (("25% (step 1 of 2)", 1), ("50% (step 2 of 2)", 2)):
        progress = get_progress(swarm)
        assert (progress.stage, progress.message) == (Stage.AWAITING_PROMOTION, f"canary at {step}")
        assert len(await find_canary_task_ids(client, [swarm.service(NAME)])) == progress.done == canaries
        await client.services.promote(NAME)
        swarm.advance_time(120)
    assert get_progress(swarm).stage is Stage.CONVERGED


@with_client
async def test_scaling_during_canary_converges_and_abort_fails_update(swarm: MemorySwarm, client: Client) -> None:
    await start_canary(swarm, client)
    await client.services.update(NAME, lambda spec: with_fixed_replicas(spec, 6))
    swarm.advance_time(10)
    progress = get_progress(swarm, ignore_canary=True)
    assert (progress.stage, progress.done) == (Stage.CONVERGED, 6)
    assert progress.message.startswith("the update continues")
    await client.services.abort(NAME)
    swarm.advance_time(120)
    assert (get_progress(swarm).stage, get_progress(swarm, rollback=True).stage) == (Stage.FAILED, Stage.CONVERGED)


@with_client
async def test_backup_taken_during_canary_restores_stable_version(swarm: MemorySwarm, client: Client) -> None:
    await start_canary(swarm, client)
    assert restored(swarm).service(NAME).spec.task.container.image == "v1"


@with_client
async def test_canary_needs_replicas_that_share_pinned_volume(swarm: MemorySwarm, client: Client) -> None:
    spec = build_spec()
    container = replace(spec.task.container, mounts=(Mount(type=MountType.VOLUME, source="data", target="/data"),))
    await client.services.create(replace(spec, task=replace(spec.task, container=container)))
    swarm.advance_time(10)
    with pytest.raises(InvalidArgument, match="volume data allows only one"):
        await client.services.update(NAME, lambda old: replace(old, update=MANUAL))
    await client.services.scale(NAME, 3)
    await client.services.update(NAME, lambda old: replace(old, update=MANUAL))
    swarm.advance_time(10)
    newer = replace(spec.task, container=replace(container, image="v2"))
    await client.services.update(NAME, lambda old: replace(old, task=newer))
    swarm.advance_time(30)
    tasks = swarm.state.tasks_of_service(swarm.service(NAME).id).values()
    running = [task for task in tasks if task.status.state is TaskState.RUNNING]
    assert set(swarm.images(running)) == {"v1", "v2"}
