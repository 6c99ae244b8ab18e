"""The leader enforces resource quotas for every way in which a stack's usage can grow."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import Client, FailedPrecondition, InvalidArgument, NotFound, QuotaLimits, QuotaUsage
from swarmbus.dispatcher.core.control import backup
from swarmbus.dispatcher.core.control.quotas import (
    PLANNED_CONSTRAINTS_MAX,
    PLANNED_SERVICES_MAX,
    check_write_within_quota,
    set_quota,
)
from swarmbus.dispatcher.core.control.services import remove_task, update_service
from swarmbus.dispatcher.core.tasks.lifecycle import is_staged
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import Internal
from swarmbus.kit.messages import control, store
from swarmbus.kit.messages.quotas import SET_QUOTA, CheckQuotasRequest, PlannedService, SetQuotaRequest
from swarmbus.kit.model.quotas import Quota
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigSpec,
    CronSchedule,
    FileTarget,
    Global,
    NetworkSpec,
    Placement,
    Replicated,
    ReplicatedJob,
    ResourceRequirements,
    Resources,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    UpdateConfig,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import FailureAction, NodeState, Overlap, TaskState
from swarmbus.raft.core.schema_compatibility import required_schema_names
from tests.support.components.dispatching import house, wait_for_leader
from tests.support.fakes.one_member_store import OneMemberStore
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.simulated_control import client_of

CPU = 10**9


def in_stack(name: str) -> Annotations:
    return Annotations(name=name, labels={STACK_LABEL: name.partition("_")[0]})


def spec(name: str = "site_web", replicas: int = 1, cpus: float = 0.0, memory: int = 0, **fields: Any) -> ServiceSpec:
    base = a_service_spec(name, replicas=replicas)
    reservations = Resources(nano_cpus=int(cpus * CPU), memory_bytes=memory)
    placement = Placement(constraints=fields.pop("constraints", ()))
    task = replace(base.task, resources=ResourceRequirements(reservations=reservations), placement=placement)
    return replace(base, annotations=in_stack(name), task=task, **fields)


def with_client(test: Callable[[MemorySwarm, Client], Awaitable[None]]) -> Callable[[], None]:
    async def run() -> None:
        swarm = MemorySwarm()
        async with client_of(swarm) as client:
            await test(swarm, client)

    def sync_test() -> None:
        run_async(run())

    return sync_test


def exceeded(numbers: str = "") -> Any:
    return pytest.raises(FailedPrecondition, match=f"quota exceeded: .*{numbers}")


async def usage(client: Client, stack: str = "site") -> QuotaUsage:
    return (await client.quotas.get(stack)).usage


@with_client
async def test_quota_limits_reservations_and_tasks(swarm: MemorySwarm, client: Client) -> None:
    await client.quotas.set("site", QuotaLimits(nano_cpus=2 * CPU, memory_bytes=1 << 30, tasks=4))
    await client.services.create(spec(replicas=3, cpus=0.5, memory=256 << 20))
    assert await usage(client) == QuotaUsage(
        nano_cpus=3 * CPU // 2, memory_bytes=768 << 20, tasks=3, services=1, objects=1
    )
    with pytest.raises(FailedPrecondition) as error:
        await client.services.create(spec("site_db", cpus=1, memory=512 << 20))
    assert "cpu would be 2.5 (limit 2, in use 1.5) for site; memory would be 1.25GiB (limit 1GiB" in str(error.value)
    with exceeded("tasks would be 5"):
        await client.services.update("site_web", lambda old: replace(old, mode=Replicated(replicas=5)))
    await client.services.update("site_web", lambda old: replace(old, mode=Replicated(replicas=4)))
    await client.services.create(spec("shop_web", replicas=9, cpus=1))
    await client.quotas.remove("site")
    await client.services.create(spec("site_db", cpus=1))


@with_client
async def test_stacks_matching_quota_pattern_share_its_limit_and_all_matching_quotas_apply(
    swarm: MemorySwarm, client: Client
) -> None:
    await client.quotas.set("site-pr-*", QuotaLimits(tasks=3))
    await client.quotas.set("site-pr-1", QuotaLimits(tasks=2))
    with exceeded("for site-pr-1"):
        await client.services.create(spec("site-pr-1_web", replicas=3))
    await client.services.create(spec("site-pr-1_web", replicas=2))
    with exceeded(r"tasks would be 4 \(limit 3, in use 2\) for site-pr-\*"):
        await client.services.create(spec("site-pr-2_web", replicas=2))
    await client.services.create(spec("other_web", replicas=2))
    with exceeded():
        await client.services.update("other_web", lambda old: replace(old, annotations=_moved(old.annotations)))


def _moved(annotations: Annotations) -> Annotations:
    return replace(annotations, labels={STACK_LABEL: "site-pr-2"})


@with_client
async def test_quota_allows_reductions_while_over_limit(swarm: MemorySwarm, client: Client) -> None:
    await client.services.create(spec(replicas=6, cpus=1))
    await client.quotas.set("site", QuotaLimits(nano_cpus=CPU, tasks=1, services=0))
    await client.services.update("site_web", lambda _: spec(replicas=6, cpus=0.5))
    await client.services.update("site_web", lambda _: spec(replicas=5, cpus=0.5))
    await client.services.update("site_web", lambda old: replace(old, task=replace(old.task, force_update=1)))
    await client.services.remove("site_web")
    assert await usage(client) == QuotaUsage()


@with_client
async def test_quota_applies_to_rollback(swarm: MemorySwarm, client: Client) -> None:
    await client.quotas.set("site", QuotaLimits(tasks=3))
    await client.services.create(spec(replicas=3))
    await client.services.update("site_web", lambda _: spec(replicas=1))
    await client.services.create(spec("site_db", replicas=2))
    with exceeded("tasks would be 5"):
        await client.services.rollback("site_web")


@with_client
async def test_quota_counts_old_tasks_until_update_replaces_them(swarm: MemorySwarm, client: Client) -> None:
    await client.quotas.set("site", QuotaLimits(nano_cpus=4 * CPU))
    await client.services.create(spec(replicas=4, cpus=1))
    await client.services.update("site_web", lambda _: spec(replicas=4, update=UpdateConfig(delay_s=1000.0)))
    assert (await usage(client)).nano_cpus == 3 * CPU
    with exceeded():
        await client.services.create(spec("site_db", cpus=2))
    swarm.advance_time(10_000.0)
    await client.services.create(spec("site_db", cpus=4))


@with_client
async def test_quota_reserves_capacity_for_automatic_rollback_until_update_completes(
    swarm: MemorySwarm, client: Client
) -> None:
    await client.quotas.set("site", QuotaLimits(nano_cpus=4 * CPU))
    await client.services.create(spec(replicas=4, cpus=1))
    watched = UpdateConfig(failure_action=FailureAction.ROLLBACK, monitor_s=1000.0)
    await client.services.update("site_web", lambda _: spec(update=watched))
    assert (await usage(client)).nano_cpus == 4 * CPU
    swarm.advance_time(10_000.0)
    assert (await usage(client)).nano_cpus == 0


@with_client
async def test_quota_counts_global_services_and_jobs(swarm: MemorySwarm, client: Client) -> None:
    await client.quotas.set("site", QuotaLimits(tasks=2))
    first, *_ = swarm.state.nodes
    swarm.set_node_state(first, NodeState.DOWN)
    with exceeded("tasks would be 3"):
        await client.services.create(spec(mode=Global()))
    with exceeded("tasks would be 3"):
        await client.services.create(spec(mode=ReplicatedJob(max_concurrent=3, total_completions=100)))
    overlapping = ReplicatedJob(schedule=CronSchedule(cron="* * * * *", overlap=Overlap.ALLOW))
    with pytest.raises(FailedPrecondition, match="overlapping runs"):
        await client.services.create(spec(mode=overlapping))
    await client.services.create(spec(mode=Global(), constraints=(f"node.id=={first}",)))
    await client.services.create(spec("site_job", mode=ReplicatedJob(max_concurrent=50, total_completions=1)))
    assert (await usage(client)).tasks == 2


@with_client
async def test_quota_limits_object_counts_but_still_allows_secret_and_config_rotation(
    swarm: MemorySwarm, client: Client
) -> None:
    await client.quotas.set("site", QuotaLimits(secrets=1, networks=0, objects=2))
    await client.secrets.create(SecretSpec(annotations=in_stack("site_key"), data=b"1"))
    with exceeded("secrets would be 2"):
        await client.secrets.create(SecretSpec(annotations=in_stack("site_other"), data=b"1"))
    with exceeded("networks would be 1"):
        await client.networks.create(NetworkSpec(annotations=in_stack("site_default")))
    await client.configs.create(ConfigSpec(annotations=in_stack("site_conf"), data=b"1"))
    with exceeded("objects would be 3"):
        await client.services.create(spec())
    await client.secrets.rotate("site_key", b"2")
    await client.configs.rotate("site_conf", b"2")
    await client.configs.create(ConfigSpec(annotations=Annotations(name="loose"), data=b"1"))
    with exceeded("objects would be 3"):
        await client.configs.update(
            "loose", lambda old: replace(old, annotations=replace(in_stack("site"), name="loose"))
        )
    assert await usage(client) == QuotaUsage(secrets=1, configs=1, objects=2)


@with_client
async def test_deployment_steps_are_reordered_to_stay_within_quota_or_deployment_is_rejected(
    swarm: MemorySwarm, client: Client
) -> None:
    await client.quotas.set("site", QuotaLimits(tasks=4, secrets=1))
    await client.services.create(spec(replicas=4))

    def deployment(web: ServiceSpec | None, db_replicas: int, **more: int) -> CheckQuotasRequest:
        db = PlannedService(name="site_db", spec=spec("site_db", replicas=db_replicas))
        return CheckQuotasRequest(stack="site", services=(db, PlannedService(name="site_web", spec=web)), **more)

    version = swarm.state.version
    assert await client.quotas.check(deployment(spec(replicas=2), 0)) == ()
    assert await client.quotas.check(deployment(spec(replicas=2), 2)) == ("site_web",)
    assert await client.quotas.check(deployment(None, 4)) == ("site_web",)
    with exceeded(r"tasks would be 5 \(limit 4, in use 4\) for site; secrets would be 2"):
        await client.quotas.check(deployment(spec(replicas=2), 3, new_secrets=2))
    assert swarm.state.version == version


@with_client
async def test_quota_rejects_invalid_input(swarm: MemorySwarm, client: Client) -> None:
    for stack, limits in (("a b", QuotaLimits(tasks=1)), ("site", QuotaLimits()), ("site", QuotaLimits(tasks=-1))):
        with pytest.raises(InvalidArgument):
            await client.quotas.set(stack, limits)
    with pytest.raises(NotFound):
        await client.quotas.remove("site")


@with_client
async def test_quota_survives_cluster_update_and_restore(swarm: MemorySwarm, client: Client) -> None:
    await client.quotas.set("site", QuotaLimits(tasks=0))
    await client.clusters.update("default", lambda old: replace(old, annotations=Annotations(name="default")))
    restored = MemorySwarm(seed=2)
    for part in backup.split_into_batches(backup.objects_to_back_up(swarm.state, swarm.state.take_snapshot())):
        restored.write(*backup.plan_backup_restore(restored.state, part)[0].ops)
    assert restored.state.cluster.quotas == (Quota(stack="site", limits=QuotaLimits(tasks=0)),)


def test_setting_quota_requires_all_managers_to_support_quotas() -> None:
    """The store rejects a field that any member doesn't know, so an older leader can't ignore a quota."""
    (op,) = set_quota(MemorySwarm().state, Quota(stack="site", limits=QuotaLimits(tasks=1))).ops
    assert "Cluster.quotas" in set(required_schema_names(op))


def test_quota_holds_for_concurrent_requests(tmp_path: Path) -> None:
    async def scene() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            await swarm.call(SET_QUOTA, SetQuotaRequest(quota=Quota(stack="pr-*", limits=QuotaLimits(tasks=3))))
            results = await asyncio.gather(
                *(swarm.create(spec(f"pr-{n}_web")) for n in range(10)), return_exceptions=True
            )
            assert sum(isinstance(each, FailedPrecondition) for each in results) == 7
            assert len(swarm.store.state.services) == 3

    run_async(scene())


class DelayingStore(OneMemberStore):
    """Holds back one proposal and reports an unknown outcome."""

    def __init__(self) -> None:
        super().__init__("manager")
        self.delayed: store.Propose | None = None

    async def _propose(self, context: Context, request: store.Propose) -> store.ProposeReply:
        if self.delayed is None and request.transactions[0].cause == control.CREATE_SERVICE.name:
            self.delayed = request
            return store.ProposeReply(outcomes=(store.Outcome(code=Internal.code, message="outcome unknown"),))
        return await super()._propose(context, request)

    def deliver(self) -> None:
        self._apply(self.delayed.transactions[0])


def test_quota_is_not_exceeded_when_timed_out_write_reaches_store_late(tmp_path: Path) -> None:
    async def scene() -> None:
        delaying = DelayingStore()
        async with house(tmp_path, store=delaying) as swarm:
            await wait_for_leader(swarm)
            await swarm.call(SET_QUOTA, SetQuotaRequest(quota=Quota(stack="site", limits=QuotaLimits(services=1))))
            with pytest.raises(Internal):
                await swarm.create(spec("site_a"))
            await swarm.create(spec("site_b"))
            delaying.deliver()
            assert [each.name for each in delaying.state.services.values()] == ["site_b"]

    run_async(scene())


@with_client
async def test_secret_rotation_does_not_let_automatic_rollback_exceed_quota(swarm: MemorySwarm, client: Client) -> None:
    await client.quotas.set("site", QuotaLimits(nano_cpus=4 * CPU))
    key = await client.secrets.create(SecretSpec(annotations=in_stack("site_key"), data=b"1"))
    reference = SecretReference(secret_id=key.id, secret_name=key.name, target=FileTarget(name="key"))

    def with_key(base: ServiceSpec) -> ServiceSpec:
        return replace(base, task=replace(base.task, container=replace(base.task.container, secrets=(reference,))))

    slow = UpdateConfig(monitor_s=1000.0, failure_action=FailureAction.ROLLBACK)
    await client.services.create(with_key(spec(replicas=1, cpus=4)))
    await client.services.update("site_web", lambda _: with_key(spec(replicas=8, cpus=0.01, update=slow)))
    before = await usage(client)
    await client.secrets.rotate("site_key", b"2")
    assert (await client.services.get("site_web")).previous_spec.mode == Replicated(replicas=1)
    assert (await usage(client)).nano_cpus <= max(before.nano_cpus, 4 * CPU)


@with_client
async def test_quota_check_rejects_plan_with_too_many_services_or_constraints(
    swarm: MemorySwarm, client: Client
) -> None:
    await client.quotas.set("site", QuotaLimits(tasks=4))
    constraints = tuple(f"node.labels.a{number}!=b" for number in range(PLANNED_CONSTRAINTS_MAX + 1))
    for services, reason in (
        ([PlannedService(name=f"site_{number}") for number in range(PLANNED_SERVICES_MAX + 1)], "changed services"),
        ([PlannedService(name="site_web")] * 2, "each service once"),
        ([PlannedService(name="site_web", spec=spec(mode=Global(), constraints=constraints))], "constraints on global"),
    ):
        with pytest.raises(InvalidArgument, match=reason):
            await client.quotas.check(CheckQuotasRequest(stack="site", services=tuple(services)))


OPERATOR = User(name="ci", role=UserRole.OPERATOR, public_key=b"", ends_at=2e9, stacks=("site",))


def with_grace(base: ServiceSpec, grace_s: float) -> ServiceSpec:
    container = replace(base.task.container, stop_grace_period_s=grace_s)
    return replace(base, task=replace(base.task, container=container))


@with_client
async def test_quota_counts_slowly_stopping_tasks_until_they_exit(swarm: MemorySwarm, client: Client) -> None:
    await client.quotas.set("site", QuotaLimits(nano_cpus=2 * CPU))
    await client.services.create(with_grace(spec(replicas=2, cpus=1), 600))
    swarm.responsive_nodes.clear()
    removal = remove_task(swarm.state, control.RemoveTaskRequest(task_id=next(iter(swarm.state.tasks))))
    with pytest.raises(FailedPrecondition, match="outside its quota"):
        check_write_within_quota(swarm.state, removal, OPERATOR)
    renaming = (PlannedService(name="site_web"), PlannedService(name="site_db", spec=spec("site_db", cpus=1)))
    with exceeded():
        await client.quotas.check(CheckQuotasRequest(stack="site", services=renaming))
    await client.services.update("site_web", lambda old: replace(old, mode=Replicated(replicas=1)))
    assert (await usage(client)).nano_cpus == 2 * CPU
    await client.services.remove("site_web")
    status = await client.quotas.get("site")
    assert (status.usage.nano_cpus, status.stopping_tasks) == (2 * CPU, 2)
    with exceeded("including stopping tasks"):
        await client.services.create(spec("site_db", cpus=1))
    swarm.responsive_nodes.update(swarm.state.nodes)
    swarm.settle()
    await client.services.create(spec("site_db", cpus=2))


@with_client
async def test_quota_allows_one_generation_of_quickly_stopping_tasks(swarm: MemorySwarm, client: Client) -> None:
    await client.quotas.set("site", QuotaLimits(tasks=2))
    swarm.responsive_nodes.clear()
    for _ in range(2):
        await client.services.create(spec(replicas=2))
        await client.services.remove("site_web")
    with exceeded("including stopping tasks"):
        await client.services.create(spec())


@with_client
async def test_quota_rejects_repeated_updates_when_stopping_tasks_pile_up(swarm: MemorySwarm, client: Client) -> None:
    await client.quotas.set("site", QuotaLimits(tasks=2))
    base = spec(replicas=2, update=UpdateConfig(parallelism=0))
    await client.services.create(with_grace(base, 600))
    swarm.responsive_nodes.clear()

    def update(new: ServiceSpec) -> None:
        result = update_service(swarm.state, control.build_spec_update(swarm.service("site_web"), new), swarm.now)
        check_write_within_quota(swarm.state, result, OPERATOR)
        swarm.write(*result.ops)
        swarm.settle()
        for task in list(filter(is_staged, swarm.state.tasks.values())):
            swarm.end_task(task, TaskState.READY)
        swarm.advance_time(70.0)

    first, second, third = (replace(base, task=replace(base.task, force_update=number)) for number in (1, 2, 3))
    update(first)
    update(second)
    with exceeded("are stopping"):
        update(third)
    update(replace(second, mode=Replicated(replicas=1)))


@with_client
async def test_quota_limits_stop_grace_period_unless_already_stored(swarm: MemorySwarm, client: Client) -> None:
    await client.services.create(with_grace(spec(), 3600))
    await client.quotas.set("site", QuotaLimits(tasks=9))
    await client.services.update("site_web", lambda old: replace(old, mode=Replicated(replicas=2)))
    with pytest.raises(FailedPrecondition, match="at most 600s"):
        await client.services.create(with_grace(spec("site_db"), 601))
