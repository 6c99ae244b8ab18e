"""The request that exceeds a share of the published ports is rejected, and other stacks keep their routes."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.control.deployments import check_deployment
from swarmbus.dispatcher.core.control.quotas import (
    check_deployment_quotas,
    check_write_within_quota,
    is_subject_to_quota,
    set_quota,
)
from swarmbus.dispatcher.core.control.secrets_configs import create_secret_or_config, rotate_secret_or_config
from swarmbus.dispatcher.core.control.services import create_service, update_service
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.routing.routes import RouteTableBuilder
from swarmbus.dispatcher.core.versions.secret_rotation import CONFIGS, SECRETS
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import CreateServiceRequest, UpdateServiceRequest, build_spec_update
from swarmbus.kit.messages.deployments import CheckDeploymentRequest
from swarmbus.kit.messages.quotas import CheckQuotasRequest, PlannedService
from swarmbus.kit.model import specs
from swarmbus.kit.model.networking.route_costs import BYTES, compute_route_cost
from swarmbus.kit.model.quotas import Quota, QuotaLimits
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import PublishMode
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import Action
from tests.support.oracles.call_count import count_calls
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.unvalidated_services import store_unvalidated

OPERATOR = User(name="ci", role=UserRole.OPERATOR, public_key=b"", ends_at=2e9)
PREVIEWS = replace(OPERATOR, stacks=("pr-*",))
PAGE = specs.HttpConfig(error_page_config="Page")


def site(stack: str, ports: int, first: int = 0, **options: Any) -> specs.ServiceSpec:
    ingress = specs.IngressConfig(**options)
    published = (
        specs.PortConfig(target_port=n + 1, published_port=first and first + n, ingress=ingress) for n in range(ports)
    )
    annotations = specs.Annotations(name=f"{stack}_web", labels={STACK_LABEL: stack})
    return a_service_spec(replicas=0, annotations=annotations, endpoint=specs.EndpointSpec(ports=tuple(published)))


def commit(swarm: MemorySwarm, result: RequestResult, user: User | None = None) -> None:
    if user is not None or is_subject_to_quota(swarm.state, result):
        check_write_within_quota(swarm.state, result, user)
    assert swarm.write(*result.ops).conflict is None
    swarm.advance_time(60.0)


def publish(swarm: MemorySwarm, spec: specs.ServiceSpec, user: User | None = None) -> None:
    commit(swarm, create_service(swarm.state, CreateServiceRequest(spec=spec), spec.annotations.name, swarm.now), user)


def with_page(size: int = 65_000) -> MemorySwarm:
    swarm, page = MemorySwarm(), specs.ConfigSpec(annotations=specs.Annotations(name="page"), data=b"x" * size)
    commit(swarm, create_secret_or_config(swarm.state, CONFIGS, page, "", "first"))
    return swarm


def test_route_table_share_covers_all_stacks_of_pattern_and_leaves_reserve_for_admins() -> None:
    swarm = with_page()
    publish(swarm, site("pr-1", 45, http=PAGE), PREVIEWS)
    with pytest.raises(FailedPrecondition, match="your stacks would use"):
        publish(swarm, site("pr-2", 1, http=PAGE), PREVIEWS)
    for stack in "abc":
        publish(swarm, site(stack, 45, http=PAGE), OPERATOR)
    with pytest.raises(FailedPrecondition, match="the cluster would use"):
        publish(swarm, site("d", 10, http=PAGE), OPERATOR)
    publish(swarm, site("d", 60, http=PAGE))
    with pytest.raises(FailedPrecondition, match="the cluster would use"):
        publish(swarm, site("e", 10, http=PAGE))
    plan = CheckDeploymentRequest(stack="e", services=(PlannedService(name="e_web", spec=site("e", 10, http=PAGE)),))
    with pytest.raises(FailedPrecondition, match="the cluster would use"):
        run_to_completion(check_deployment(swarm.state, plan, swarm.now, None))
    assert not RouteTableBuilder(swarm.state).get_port_problems()


def test_route_table_share_applies_to_rotation_and_rollback_but_allows_reductions() -> None:
    swarm = with_page(10)
    publish(swarm, site("pr-1", 100, http=PAGE), PREVIEWS)
    rotation, _ = rotate_secret_or_config(swarm.state, CONFIGS, "page", b"x" * 65_000, "", "second", swarm.now)
    with pytest.raises(FailedPrecondition, match="config page"):
        commit(swarm, rotation, PREVIEWS)
    commit(swarm, rotation)
    smaller = build_spec_update(swarm.service("pr-1_web"), site("pr-1", 90, http=PAGE))
    commit(swarm, update_service(swarm.state, smaller, swarm.now), PREVIEWS)
    rollback = UpdateServiceRequest(
        service_id="pr-1_web", version=swarm.service("pr-1_web").meta.version, rollback=True
    )
    with pytest.raises(FailedPrecondition, match="route table"):
        commit(swarm, update_service(swarm.state, rollback, swarm.now), PREVIEWS)


@pytest.mark.parametrize(
    ("spec", "pool"),
    [
        (site("a", 1025), "dynamic range"),
        (site("a", 1025, 30000), "dynamic range"),
        (site("a", 51, addresses=tuple(f"127.0.0.{n}" for n in range(100))), "listeners"),
        (replace(site("a", 1000), mode=specs.Replicated(replicas=26)), "pairs of port and task"),
        (replace(site("a", 1000), mode=specs.Replicated(replicas=3)), "task ports"),
        (site("a", 2501, 20000), "task ports"),
    ],
)
def test_port_numbers_and_listeners_have_shares(spec: specs.ServiceSpec, pool: str) -> None:
    with pytest.raises(FailedPrecondition, match=pool):
        publish(MemorySwarm(), spec, OPERATOR)


def test_deployment_and_quota_checks_pause_before_each_service() -> None:
    swarm = MemorySwarm()
    swarm.write(*set_quota(swarm.state, Quota(stack="a", limits=QuotaLimits(tasks=1))).ops)
    planned = tuple(PlannedService(name=f"{each}_web", spec=site(each, 1)) for each in "abc")
    assert len(list(check_deployment(swarm.state, CheckDeploymentRequest(stack="a", services=planned), 0, None))) == 3
    assert len(list(check_deployment_quotas(swarm.state, CheckQuotasRequest(stack="a", services=planned)))) == 3


def test_settings_of_port_80_are_charged_for_every_redirect_route() -> None:
    swarm = MemorySwarm()
    store_unvalidated(swarm, site("shop", 100, tls_auto=True, sni=("shop.org",)))
    with pytest.raises(FailedPrecondition, match="route table"):
        publish(swarm, site("a", 1, 80, nodes=("node.id!=" + "x" * 50_000,)), OPERATOR)


def test_route_cost_is_upper_bound_for_route_size() -> None:
    swarm = MemorySwarm()
    http = specs.HttpConfig(hosts=("a" * 250,), redirect_from=("b.org",))
    spec = site("s" * 59, 2, http=http, tls_auto=True)
    store_unvalidated(swarm, spec)
    swarm.settle()
    routes = RouteTableBuilder(swarm.state).build_full_table().routes
    assert len(routes) == 3
    assert len(encode(routes)) <= compute_route_cost(spec)[BYTES]


def test_htpasswd_file_is_parsed_once_for_all_ports() -> None:
    swarm, users = (
        MemorySwarm(),
        specs.SecretSpec(annotations=specs.Annotations(name="users"), data=b"a:$2y$05$" + b"a" * 53),
    )
    commit(swarm, create_secret_or_config(swarm.state, SECRETS, users, "", "users"))
    publish(swarm, site("a", 2, http=specs.HttpConfig(basic_auth_secret="users")))
    one, other = RouteTableBuilder(swarm.state).build_full_table().routes
    assert one.password_hashes is other.password_hashes


def test_full_route_table_omits_largest_stack_under_every_leader() -> None:
    swarm = with_page()
    store_unvalidated(swarm, site("large", 257, http=PAGE))
    swarm.settle()
    leader = RouteTableBuilder(swarm.state)
    assert not leader.get_port_problems()
    shop = store_unvalidated(swarm, site("shop", 1, http=PAGE))
    swarm.settle()
    leader.on_store_event(swarm.state, ObjectChangeEvent(action=Action.CREATE, table=Table.SERVICE, old=None, new=shop))
    assert len(leader.refresh(swarm.state).removed) == 257
    for each in (leader, RouteTableBuilder(swarm.state)):
        assert [route.service_name for route in each.build_full_table().routes] == ["shop_web"]


@pytest.mark.parametrize("mode", list(PublishMode))
def test_task_ports_are_charged_for_the_tasks_that_can_share_a_node(mode: PublishMode) -> None:
    ports = tuple(specs.PortConfig(target_port=n + 1, publish_mode=mode) for n in range(100))
    spec = replace(site("a", 0), endpoint=specs.EndpointSpec(ports=ports), mode=specs.Replicated(replicas=30))
    spread = replace(spec, task=replace(spec.task, placement=specs.Placement(max_replicas=2)))
    small = replace(spec, endpoint=specs.EndpointSpec(ports=ports[:10]))
    cases = (spec, spread, replace(spec, mode=specs.Global()), small)
    assert [compute_route_cost(each)["pool", "task ports on one node"] for each in cases] == [3000, 200, 100, 0]


def test_version_that_a_failed_rotation_would_restore_is_charged_until_it_is_removed() -> None:
    swarm = with_page()
    rotation, _ = rotate_secret_or_config(swarm.state, CONFIGS, "page", b"x", "", "second", swarm.now)
    assert swarm.write(*rotation.ops).conflict is None
    with pytest.raises(FailedPrecondition, match="route table"):
        publish(swarm, site("a", 100, http=PAGE), OPERATOR)
    swarm.advance_time(3600.0)
    publish(swarm, site("a", 100, http=PAGE), OPERATOR)


def test_reported_ports_of_a_task_are_read_once_for_all_routes() -> None:
    swarm = MemorySwarm()
    publish(swarm, replace(site("a", 50), mode=specs.Replicated(replicas=2)))
    assert 0 < count_calls(lambda: RouteTableBuilder(swarm.state).get_port_problems())["_get_task_ports"] < 50


def test_quota_check_does_not_count_a_service_that_was_removed_during_a_pause() -> None:
    swarm = MemorySwarm()
    swarm.write(*set_quota(swarm.state, Quota(stack="a", limits=QuotaLimits(tasks=1))).ops)
    spec = replace(site("a", 0), mode=specs.Replicated(replicas=1))
    publish(swarm, spec)
    plan = CheckQuotasRequest(stack="a", services=(PlannedService(name="a_web", spec=spec),))
    next(work := check_deployment_quotas(swarm.state, plan))
    swarm.remove_service("a_web")
    swarm.advance_time(60.0)
    assert not run_to_completion(work).first
