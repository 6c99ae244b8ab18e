"""Tests which methods stack-scoped users may call. The default is to deny, and each method needs an explicit rule."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.gateway.core.authorization.role_permissions import MINIMUM_ROLE
from swarmbus.gateway.core.authorization.stack_permissions import (
    RULES,
    StackAccessRule,
    get_stack_access_rule,
)
from swarmbus.gateway.core.authorization.stack_scope import ClusterObjectSnapshot, StackScope
from swarmbus.kit.errors import NotFound, PermissionDenied
from swarmbus.kit.messages.diagnosis import WHY, WhyReply, WhyRequest
from swarmbus.kit.messages.issues import LIST_ISSUES, IssuesReply
from swarmbus.kit.messages.method import Call
from swarmbus.kit.messages.metrics_history import METRICS, MetricsReply, MetricsRequest, ServiceMetrics
from swarmbus.kit.messages.registry import BY_NAME
from swarmbus.kit.messages.task_reports import TASK_REPORTS, TaskReport, TaskReportsReply, TaskReportsRequest
from swarmbus.kit.model.ids import ResourceId, ServiceId
from swarmbus.kit.model.objects import Resource, Service
from swarmbus.kit.model.security.users import User, UserRole, decode_user, encode_user_resource
from swarmbus.kit.model.specs import Annotations, ServiceSpec, TaskSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.workloads.task_reports import StatusReport
from tests.support.simulated.convergence import a_service_spec

CI = User(name="ci", role=UserRole.OPERATOR, public_key=b"c" * 32, ends_at=2e9, stacks=("site", "pr-*"))


def test_every_user_api_method_has_rule_for_stack_scoped_users() -> None:
    hint = "name it in gateway/core/authorization/stack_permissions.py: what may a user do with it who has to do with some stacks only?"
    assert set(RULES) == set(MINIMUM_ROLE), hint


@pytest.mark.parametrize("name", sorted({name for name, least in MINIMUM_ROLE.items() if least is UserRole.ADMIN}))
def test_admin_methods_are_unavailable_to_stack_scoped_users(name: str) -> None:
    assert RULES[name] is None


def test_method_without_rule_is_denied_to_stack_scoped_users() -> None:
    for name in ("control.invented_tomorrow", "control.get_resource"):
        with pytest.raises(PermissionDenied, match=r"ci is limited to the stacks site, pr-\*, and"):
            get_stack_access_rule(name, CI)


def test_every_write_to_existing_object_resolves_its_name_within_stack_scope() -> None:
    """Otherwise, the leader's errors could reveal which objects other stacks have."""
    write_methods = {name for name in RULES if isinstance(method := BY_NAME[name], Call) and method.is_write}
    no_check = StackAccessRule().check
    free = {name for name in write_methods if (rule := RULES[name]) is not None and rule.check is no_check}
    creations = {f"control.create_{noun}" for noun in ("service", "secret", "config", "network")}
    sign_ins = {"control.create_sign_in_link", "control.redeem_sign_in_link", "control.revoke_user_sessions"}
    stored = {"control.start_release", "control.start_operation", "control.cancel_operation"}  # The leader checks them.
    stored.add("databases.update")
    assert free == {*creations, *sign_ins, *stored}  # Sessions belong to users, not to stacks.


def test_stack_scoped_user_reads_metrics_and_status_reports_of_own_services_only() -> None:
    own, other = (
        Service(
            id=ServiceId(f"id-{stack}"),
            spec=ServiceSpec(
                annotations=Annotations(name=f"{stack}_web", labels={STACK_LABEL: stack}), task=TaskSpec()
            ),
        )
        for stack in ("site", "shop")
    )
    scope, rule = StackScope(CI, ClusterObjectSnapshot(services=(own, other))), get_stack_access_rule(METRICS.name, CI)
    assert rule.check(scope, MetricsRequest(services=("site_web",))).services == (own.id,)
    for ref in (other.id, other.name):
        with pytest.raises(NotFound):
            rule.check(scope, MetricsRequest(services=(own.id, ref)))
    histories = tuple(ServiceMetrics(service_id=each.id, name=each.name, step_s=10) for each in (own, other))
    assert rule.filter_reply(scope, MetricsReply(services=histories)).services == histories[:1]

    rule = get_stack_access_rule(TASK_REPORTS.name, CI)
    assert rule.check(scope, TaskReportsRequest(services=("site_web",))).services == (own.id,)
    with pytest.raises(NotFound):
        rule.check(scope, TaskReportsRequest(services=(other.id,)))
    reports = tuple(
        TaskReport(service_id=each.id, service_name=each.name, task_id="t", node_id="n", report=StatusReport())
        for each in (own, other)
    )
    assert rule.filter_reply(scope, TaskReportsReply(reports=reports)).reports == reports[:1]


def test_cause_of_issue_does_not_reveal_disk_path_to_stack_scoped_user() -> None:
    disk = Issue(kind="disk", id="n1:/srv/private", name="n1", severity="bad", text="node n1 is low on disk space")
    own = Issue(kind="service", id="s", name="site_web", stack="site", severity="bad", text="", caused_by=disk.key)
    scope = StackScope(CI, ClusterObjectSnapshot())
    for method, reply in (
        (LIST_ISSUES, IssuesReply(issues=(disk, own))),
        (WHY, WhyReply(noun="service", name="site_web", issues=(disk, own))),
    ):
        filtered = get_stack_access_rule(method.name, CI).filter_reply(scope, reply)
        assert [(issue.key, issue.caused_by) for issue in filtered.issues] == [(own.key, "disk:n1")]


class OldUser(msgspec.Struct, frozen=True, kw_only=True):
    """A user record as the previous release reads it."""

    name: str
    role: UserRole
    public_key: bytes
    ends_at: float


def test_previous_release_rejects_stack_scoped_user_record() -> None:
    record = encode_user_resource(CI).payload
    with pytest.raises(msgspec.ValidationError, match="operator in stacks"):
        msgspec.json.decode(record, type=OldUser)
    assert decode_user(Resource(id=ResourceId("r"), spec=encode_user_resource(CI))) == CI
    free = msgspec.structs.replace(CI, stacks=())
    assert msgspec.json.decode(encode_user_resource(free).payload, type=OldUser).role is UserRole.OPERATOR


@pytest.mark.parametrize(
    "invalid",
    [{"role": "operator"}, {"stacks": []}, {"role": "admin in stacks"}, {"role": 7}, {"role": " in stacks"}],
    ids=str,
)
def test_inconsistent_user_record_is_ignored(invalid: dict[str, object]) -> None:
    record = {**msgspec.json.decode(encode_user_resource(CI).payload), **invalid}
    spec = msgspec.structs.replace(encode_user_resource(CI), payload=msgspec.json.encode(record))
    assert decode_user(Resource(id=ResourceId("r"), spec=spec)) is None


def test_why_reply_has_only_issues_of_own_stacks_for_stack_scoped_user() -> None:
    own = Issue(kind="service", id="a", name="site_web", stack="site", severity="bad", text="site_web fails")
    other = Issue(kind="service", id="b", name="shop_db", stack="shop", severity="bad", text="shop_db fails")
    node = Issue(kind="node", id="n", name="n1", severity="bad", text="node n1 is down")
    reply = WhyReply(noun="service", name="site_web", issues=(node, other, own))
    scope = StackScope(CI, ClusterObjectSnapshot())
    assert get_stack_access_rule(WHY.name, CI).filter_reply(scope, reply).issues == (own,)


def test_why_resolves_only_own_stacks_for_stack_scoped_user() -> None:
    def build_service(name: str, stack: str) -> Service:
        annotations = Annotations(name=name, labels={STACK_LABEL: stack})
        return Service(id=ServiceId(f"id-{name}"), spec=replace(a_service_spec(), annotations=annotations))

    scope = StackScope(
        CI, ClusterObjectSnapshot(services=(build_service("web", "site"), build_service("site", "shop")))
    )
    check = get_stack_access_rule(WHY.name, CI).check
    assert {check(scope, WhyRequest(ref=ref)).ref for ref in ("site", "stack/site")} == {"stack/site"}
    for ref in ("shop", "stack/shop", "stack/"):
        with pytest.raises(NotFound):
            check(scope, WhyRequest(ref=ref))
