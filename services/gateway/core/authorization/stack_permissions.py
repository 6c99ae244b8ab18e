"""Defines the rules for each control API method when the caller's access is limited to certain stacks.

The gateway applies these rules in addition to ``role_permissions``. A rule specifies which objects to load, how to
resolve the names in the request, and how to filter the reply. The leader decides whether a write is allowed.

Invariants:

- A method without a rule is denied.
- Names and IDs in a request are resolved only within the user's stacks. To the user, an object outside those stacks is
  indistinguishable from one that doesn't exist.
- A reply contains only objects that ``stack_scope`` makes visible to the user.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from swarmbus.gateway.core.authorization.stack_scope import StackScope
from swarmbus.kit.errors import InvalidArgument, PermissionDenied, reject
from swarmbus.kit.messages import (
    apps,
    backup,
    control,
    deployments,
    diagnosis,
    extensions,
    host_usage,
    idempotency,
    identity,
    images,
    issues,
    leases,
    logs,
    metrics_history,
    networks,
    node_storage,
    permitted_actions,
    quotas,
    rebalance,
    registry_logins,
    releases,
    routes,
    secrets_configs,
    sign_ins,
    stored_operations,
    task_reports,
    volumes,
)
from swarmbus.kit.messages.exec import INPUT as EXEC_INPUT
from swarmbus.kit.messages.exec import OPEN as EXEC
from swarmbus.kit.messages.exec import ExecSource, OpenExec, is_store_command
from swarmbus.kit.messages.methods_part import StackAccess, list_feature_methods
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service, Task, get_stack_name
from swarmbus.kit.model.objects_part import list_shared_resource_kinds
from swarmbus.kit.model.security.stack_ownership import format_stacks
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.stacks import STACK_LABEL, matches_any_stack
from swarmbus.kit.model.value import FrozenStruct

EVERYTHING = ("services", "secrets", "configs", "networks", "volumes", "local_volumes")
"""The object types to load when a request, reply, or error could mention any object by name."""
_SERVICES = ("services",)
_TASKS = ("services", "tasks")
_NO_SERVICE = ServiceId("none")
"""A placeholder ID for a user who has no services, because an empty filter would match every service."""


def _pass_request_through(bounds: StackScope, request: Any) -> Any:
    return request


class StackAccessRule(FrozenStruct):
    """Defines how a method is handled for a stack-scoped user."""

    reads: tuple[str, ...] = _SERVICES
    """The fields of ``ClusterObjectSnapshot`` to load."""
    check: Callable[[StackScope, Any], Any] = _pass_request_through
    """Returns the request to forward, or raises an error to deny it."""
    filter_reply: Callable[[StackScope, Any], Any] = StackScope.filter_reply
    """Returns the part of a reply or stream item that the user may see."""


_OPEN = StackAccessRule(reads=(), filter_reply=_pass_request_through)
"""The rule for methods that involve no stack's data."""


def get_stack_access_rule(name: str, user: User) -> StackAccessRule:
    """Return the rule for a method. Raises PermissionDenied for cluster-wide methods."""
    rule = RULES.get(name)
    if rule is None:
        raise _build_cluster_wide_error(name, user)
    return rule


def _build_cluster_wide_error(name: str, user: User) -> PermissionDenied:
    return PermissionDenied(
        f"{user.name} is limited to {format_stacks(user)}, and {name} applies to the whole cluster: ask an admin"
    )


# -- reads


def _make_reference_resolver(noun: str, kind: str) -> Callable[[StackScope, control.GetRequest], control.GetRequest]:
    def resolve_reference(bounds: StackScope, request: control.GetRequest) -> control.GetRequest:
        return replace(request, ref=bounds.find(noun, getattr(bounds.inventory, kind), request.ref).id)

    return resolve_reference


def _find_own_task(bounds: StackScope, ref: str) -> Task:
    """Find one of the user's tasks by ID, name (``service.slot`` or ``service.slot.id``), or ID prefix."""
    tasks = bounds.inventory.tasks
    name, _, rest = ref.partition(".")
    for service in bounds.own_services.values():
        if ref.lower().startswith(f"{service.name.lower()}."):
            name, rest = service.name, ref[len(service.name) + 1 :]
    slot, _, task_id = rest.partition(".")
    by_name = [
        task
        for task in tasks
        if slot in {str(task.slot), task.node_id}
        and bounds.own_services[task.service_id].name == name
        and task_id in {"", task.id}
    ]
    by_name.sort(key=lambda task: (task.desired_state, -task.meta.created_at))
    found = (
        [task for task in tasks if task.id == ref] or by_name[:1] or [t for t in tasks if ref and t.id.startswith(ref)]
    )
    if len(found) != 1:
        raise bounds.not_found_error("task", ref)
    return found[0]


def _authorize_get_task(bounds: StackScope, request: control.GetRequest) -> control.GetRequest:
    return replace(request, ref=_find_own_task(bounds, request.ref).id)


def _restrict_task_list_request(bounds: StackScope, request: control.ListRequest) -> control.ListRequest:
    """Restrict a task list request to the user's services.

    Filtering only the reply isn't enough: in a large cluster, the user's tasks might not be among the first results.
    """
    wanted = request.filters.service_ids or bounds.own_services
    own = tuple(each for each in wanted if each in bounds.own_services) or (_NO_SERVICE,)
    return replace(request, filters=replace(request.filters, service_ids=own))


def _authorize_resource_list(bounds: StackScope, request: control.ListRequest) -> control.ListRequest:
    if not request.filters.kinds or not list_shared_resource_kinds().issuperset(request.filters.kinds):
        raise _build_cluster_wide_error(extensions.LIST_RESOURCES.name, bounds.user)
    return request


def _authorize_service_statuses(bounds: StackScope, request: control.StatusesRequest) -> control.StatusesRequest:
    found = (bounds.find("service", bounds.inventory.services, each) for each in request.service_ids)
    return replace(request, service_ids=tuple(each.id for each in found))


def _authorize_services[RequestT: (metrics_history.MetricsRequest, task_reports.TaskReportsRequest)](
    bounds: StackScope, request: RequestT
) -> RequestT:
    found = (bounds.find("service", bounds.inventory.services, each) for each in request.services)
    return replace(request, services=tuple(each.id for each in found))


def _filter_metrics(bounds: StackScope, reply: metrics_history.MetricsReply) -> metrics_history.MetricsReply:
    return replace(reply, services=tuple(each for each in reply.services if each.service_id in bounds.own_services))


def _filter_task_reports(bounds: StackScope, reply: task_reports.TaskReportsReply) -> task_reports.TaskReportsReply:
    return replace(reply, reports=tuple(each for each in reply.reports if each.service_id in bounds.own_services))


def _authorize_log_subscription(bounds: StackScope, request: logs.SubscribeLogs) -> logs.SubscribeLogs:
    selector = request.selector
    if selector.node_ids:
        raise InvalidArgument.at(
            "selector.node_ids",
            f"would include logs from outside {bounds.stacks_description}",
            hint="specify services or tasks",
        )
    services = (bounds.find("service", bounds.inventory.services, each).id for each in selector.service_ids)
    tasks = (_find_own_task(bounds, each).id for each in selector.task_ids)
    allowed = logs.LogSelector(
        service_ids=tuple(services),
        task_ids=tuple(tasks),
        include_removed=selector.include_removed,
        removed_refs=selector.removed_refs,
        stacks=bounds.user.stacks if selector.include_removed else (),
    )
    return replace(request, selector=allowed)


def _filter_log_lines(bounds: StackScope, batch: logs.LogBatch) -> logs.LogBatch:
    """Return the lines of the user's services, and of removed services that were in the user's stacks."""
    others = {each.id for each in bounds.others}
    lines = (
        each
        for each in batch.lines
        if each.service_id in bounds.own_services
        or (each.service_id not in others and matches_any_stack(each.stack, bounds.user.stacks))
    )
    return replace(batch, lines=tuple(lines))


def _authorize_diagnosis(bounds: StackScope, request: diagnosis.WhyRequest) -> diagnosis.WhyRequest:
    for service in bounds.own_services.values():
        if request.ref in {service.id, service.name}:
            return replace(request, ref=service.id)
    stack = request.ref.removeprefix(diagnosis.STACK_PREFIX)
    if stack in map(get_stack_name, bounds.own_services.values()):
        # Without the prefix, the name could match a node or another stack's service.
        return replace(request, ref=diagnosis.STACK_PREFIX + stack)
    return replace(request, ref=_find_own_task(bounds, request.ref).id)


def _filter_diagnosis(bounds: StackScope, reply: diagnosis.WhyReply) -> diagnosis.WhyReply:
    visible = bounds.filter_reply(issues.IssuesReply(issues=reply.issues)).issues
    return bounds.mask_hidden_names(replace(reply, issues=visible), reply.name)  # type: ignore[no-any-return]


def _filter_issues(bounds: StackScope, reply: issues.IssuesReply) -> issues.IssuesReply:
    return bounds.mask_hidden_names(bounds.filter_reply(reply))  # type: ignore[no-any-return]


def _authorize_volume_notices(
    bounds: StackScope, request: volumes.VolumeNoticesRequest
) -> volumes.VolumeNoticesRequest:
    stored = {each.name: each.spec for each in bounds.own_services.values()}
    for spec in request.specs:
        if spec.annotations.name not in stored:
            bounds.check_name_in_user_stacks(spec.annotations)
        reject(bounds.find_foreign_volumes(spec, stored.get(spec.annotations.name)))
    return request


def _filter_quotas(bounds: StackScope, reply: quotas.QuotaList) -> quotas.QuotaList:
    """Filter a quota list to the quotas that apply to the user's stacks.

    If a quota is set on a stack name pattern, its usage is the total of all stacks that match the pattern.
    """
    stacks = {
        *bounds.user.stacks,
        *(each.spec.annotations.labels[STACK_LABEL] for each in bounds.own_services.values()),
    }
    own = (
        quota
        for quota in reply.quotas
        if matches_any_stack(quota.stack, bounds.user.stacks)
        or any(matches_any_stack(stack, (quota.stack,)) for stack in stacks)
    )
    return replace(reply, quotas=tuple(own))


def _filter_logins(bounds: StackScope, reply: registry_logins.LoginList) -> registry_logins.LoginList:
    """Keep the logins that the user's services can use, without the usernames of the cluster's."""
    usable = (each for each in reply.logins if not each.stack or matches_any_stack(each.stack, bounds.user.stacks))
    return replace(reply, logins=tuple(each if each.stack else replace(each, username="") for each in usable))


def _authorize_planned_stack(bounds: StackScope, request: Any) -> Any:
    if not matches_any_stack(request.stack, bounds.user.stacks):
        raise InvalidArgument.at("stack", f"is not in {bounds.stacks_description}", request.stack)
    return request


def _authorize_login_change(bounds: StackScope, request: Any) -> Any:
    """Check a login's stack. The leader denies a change to the cluster's own login, and explains why."""
    return _authorize_planned_stack(bounds, request) if request.stack else request


def _authorize_deployment(bounds: StackScope, request: deployments.CheckDeploymentRequest) -> Any:
    for secret in (each for each in request.secrets if each.action != "create"):
        bounds.find_owned_object("secret", bounds.inventory.secrets, secret.spec.annotations.name)
    for config in (each for each in request.configs if each.action != "create"):
        bounds.find_owned_object("config", bounds.inventory.configs, config.spec.annotations.name)
    return _authorize_planned_stack(bounds, request)


# -- writes


def _resolve_service(bounds: StackScope, request: Any) -> Any:
    return replace(request, service_id=_find_own_service(bounds, request.service_id).id)


def _find_own_service(bounds: StackScope, ref: str) -> Service:
    return bounds.find_owned_object("service", bounds.inventory.services, ref)


def _authorize_remove_task(bounds: StackScope, request: control.RemoveTaskRequest) -> control.RemoveTaskRequest:
    return replace(request, task_id=_find_own_task(bounds, request.task_id).id)


def _authorize_exec(bounds: StackScope, request: OpenExec) -> OpenExec:
    if request.source is not None:
        request = replace(request, source=ExecSource.of(_authorize_exec(bounds, request.source.request)))
    if is_store_command(request.act):
        return request  # The leader allows this command only in the stack image store, for the user's stacks.
    return replace(request, task_id=_find_own_task(bounds, request.task_id).id)


def _resolve_secret(bounds: StackScope, request: Any) -> Any:
    return replace(
        request, secret_id=bounds.find_owned_object("secret", bounds.inventory.secrets, request.secret_id).id
    )


def _resolve_config(bounds: StackScope, request: Any) -> Any:
    return replace(
        request, config_id=bounds.find_owned_object("config", bounds.inventory.configs, request.config_id).id
    )


def _authorize_remove_network(
    bounds: StackScope, request: networks.RemoveNetworkRequest
) -> networks.RemoveNetworkRequest:
    return replace(
        request, network_id=bounds.find_owned_object("network", bounds.inventory.networks, request.network_id).id
    )


def _authorize_rebalance(bounds: StackScope, request: rebalance.RebalanceRequest) -> rebalance.RebalanceRequest:
    found = [_find_own_service(bounds, each) for each in request.services] or [
        each for each in bounds.own_services.values() if isinstance(each.spec.mode, Replicated)
    ]
    if not found:
        raise bounds.not_found_error("service", "")
    return replace(request, services=tuple(each.id for each in found))


def _filter_rebalance_moves(bounds: StackScope, reply: rebalance.RebalanceReply) -> rebalance.RebalanceReply:
    own = tuple(each for each in reply.moves if each.service_name in bounds.own_service_names)
    known = {*(each.id for each in bounds.inventory.tasks), *(each.successor for each in own)}
    return replace(reply, moves=own, under_way=tuple(each for each in reply.under_way if each in known))


def _authorize_local_volume_change(bounds: StackScope, request: Any) -> Any:
    """Report a local volume outside the user's stacks as missing."""
    name = request.name.partition("/")[2] or request.name  # Strip the prefix from docker/NAME or node/NAME.
    if not bounds.is_own_name(name) or bounds.is_mounted_by_other_stack(name):
        raise bounds.not_found_error("volume", request.name)
    return request


_OWN_STACK = StackAccessRule(reads=(), check=_authorize_planned_stack, filter_reply=_pass_request_through)
_OWN_LOGIN = StackAccessRule(reads=(), check=_authorize_login_change, filter_reply=_pass_request_through)
_FEATURE_RULES = {StackAccess.DENIED: None, StackAccess.OWN_STACK: _OWN_STACK, StackAccess.CHECKED_BY_HANDLER: _OPEN}
_WITH_SECRETS = ("services", "secrets")
_WITH_CONFIGS = ("services", "configs")
_MASK_NAMES: Callable[[StackScope, Any], Any] = StackScope.mask_hidden_names

RULES: dict[str, StackAccessRule | None] = {
    # The user can see the cluster's identity, and the names and states of its nodes.
    control.GET_CLUSTER.name: StackAccessRule(reads=()),
    control.UPDATE_CLUSTER.name: None,
    # The user may call this method, but the node metrics are removed from the reply.
    host_usage.NODE_USAGE.name: StackAccessRule(reads=()),
    control.LIST_NODES.name: StackAccessRule(reads=()),
    control.GET_NODE.name: StackAccessRule(reads=()),
    control.UPDATE_NODE.name: None,
    control.REMOVE_NODE.name: None,
    node_storage.MEASURE_NODE.name: None,
    node_storage.PRUNE_NODE.name: None,
    control.VERSION.name: _OPEN,
    control.WHOAMI.name: _OPEN,
    # Rules for services and their tasks.
    control.LIST_SERVICES.name: StackAccessRule(),
    control.GET_SERVICE.name: StackAccessRule(check=_make_reference_resolver("service", "services")),
    leases.GET_LEASE.name: StackAccessRule(check=_make_reference_resolver("service", "services")),
    control.CREATE_SERVICE.name: StackAccessRule(reads=()),
    control.UPDATE_SERVICE.name: StackAccessRule(check=_resolve_service),
    control.REMOVE_SERVICE.name: StackAccessRule(check=_resolve_service),
    deployments.CHECK_DEPLOYMENT.name: StackAccessRule(reads=("secrets", "configs"), check=_authorize_deployment),
    control.SERVICE_STATUSES.name: StackAccessRule(check=_authorize_service_statuses),
    metrics_history.METRICS.name: StackAccessRule(check=_authorize_services, filter_reply=_filter_metrics),
    task_reports.TASK_REPORTS.name: StackAccessRule(check=_authorize_services, filter_reply=_filter_task_reports),
    control.LIST_TASKS.name: StackAccessRule(check=_restrict_task_list_request),
    control.COUNT_TASKS.name: StackAccessRule(),
    control.GET_TASK.name: StackAccessRule(reads=_TASKS, check=_authorize_get_task),
    control.REMOVE_TASK.name: StackAccessRule(reads=_TASKS, check=_authorize_remove_task),
    EXEC.name: StackAccessRule(reads=_TASKS, check=_authorize_exec, filter_reply=_pass_request_through),
    EXEC_INPUT.name: _OPEN,  # The dispatcher checks that this user opened the exec session.
    logs.SUBSCRIBE.name: StackAccessRule(
        reads=_TASKS, check=_authorize_log_subscription, filter_reply=_filter_log_lines
    ),
    rebalance.REBALANCE.name: StackAccessRule(
        reads=_TASKS, check=_authorize_rebalance, filter_reply=_filter_rebalance_moves
    ),
    # Rules for secrets and configs.
    secrets_configs.LIST_SECRETS.name: StackAccessRule(),
    secrets_configs.GET_SECRET.name: StackAccessRule(
        reads=_WITH_SECRETS, check=_make_reference_resolver("secret", "secrets")
    ),
    secrets_configs.CREATE_SECRET.name: StackAccessRule(reads=()),
    secrets_configs.UPDATE_SECRET.name: StackAccessRule(reads=_WITH_SECRETS, check=_resolve_secret),
    secrets_configs.REMOVE_SECRET.name: StackAccessRule(reads=_WITH_SECRETS, check=_resolve_secret),
    secrets_configs.ROTATE_SECRET.name: StackAccessRule(reads=_WITH_SECRETS, check=_resolve_secret),
    secrets_configs.LIST_CONFIGS.name: StackAccessRule(),
    secrets_configs.GET_CONFIG.name: StackAccessRule(
        reads=_WITH_CONFIGS, check=_make_reference_resolver("config", "configs")
    ),
    secrets_configs.CREATE_CONFIG.name: StackAccessRule(reads=()),
    secrets_configs.UPDATE_CONFIG.name: StackAccessRule(reads=_WITH_CONFIGS, check=_resolve_config),
    secrets_configs.REMOVE_CONFIG.name: StackAccessRule(reads=_WITH_CONFIGS, check=_resolve_config),
    secrets_configs.ROTATE_CONFIG.name: StackAccessRule(reads=_WITH_CONFIGS, check=_resolve_config),
    # Rules for networks and volumes.
    networks.LIST_NETWORKS.name: StackAccessRule(),
    networks.GET_NETWORK.name: StackAccessRule(
        reads=("services", "networks"), check=_make_reference_resolver("network", "networks")
    ),
    networks.CREATE_NETWORK.name: StackAccessRule(reads=()),
    networks.REMOVE_NETWORK.name: StackAccessRule(reads=("services", "networks"), check=_authorize_remove_network),
    volumes.LIST_VOLUMES.name: StackAccessRule(),
    volumes.GET_VOLUME.name: StackAccessRule(
        reads=("services", "volumes"), check=_make_reference_resolver("volume", "volumes")
    ),
    volumes.CREATE_VOLUME.name: None,
    volumes.UPDATE_VOLUME.name: None,
    volumes.REMOVE_VOLUME.name: None,
    volumes.LIST_LOCAL_VOLUMES.name: StackAccessRule(),
    volumes.KEEP_VOLUME.name: StackAccessRule(
        reads=EVERYTHING, check=_authorize_local_volume_change, filter_reply=_MASK_NAMES
    ),
    volumes.REMOVE_LOCAL_VOLUME.name: StackAccessRule(reads=EVERYTHING, check=_authorize_local_volume_change),
    volumes.VOLUME_NOTICES.name: StackAccessRule(
        reads=EVERYTHING, check=_authorize_volume_notices, filter_reply=_MASK_NAMES
    ),
    volumes.VOLUME_PROBLEMS.name: StackAccessRule(reads=EVERYTHING, filter_reply=_filter_issues),
    # Rules for events and diagnostics. ``stack_event_filter`` filters the events.
    control.WATCH.name: StackAccessRule(),
    diagnosis.HISTORY.name: StackAccessRule(),
    diagnosis.WHY.name: StackAccessRule(
        reads=(*EVERYTHING, "tasks"), check=_authorize_diagnosis, filter_reply=_filter_diagnosis
    ),
    issues.LIST_ISSUES.name: StackAccessRule(reads=EVERYTHING, filter_reply=_filter_issues),
    # Rules for quotas.
    quotas.LIST_QUOTAS.name: StackAccessRule(filter_reply=_filter_quotas),
    quotas.CHECK_QUOTAS.name: _OWN_STACK,
    quotas.SET_QUOTA.name: None,
    quotas.REMOVE_QUOTA.name: None,
    # Rules for registry logins.
    registry_logins.LIST_LOGINS.name: StackAccessRule(reads=(), filter_reply=_filter_logins),
    registry_logins.CHECK_LOGIN.name: _OPEN,
    registry_logins.SET_LOGIN.name: _OWN_LOGIN,
    registry_logins.REMOVE_LOGIN.name: _OWN_LOGIN,
    # Rules for releases.
    releases.START_RELEASE.name: _OPEN,  # The leader checks the stack of the plan.
    releases.REPORT_REJECTION.name: _OWN_STACK,
    releases.FOLLOW_RELEASE.name: _OWN_STACK,
    releases.GET_RELEASE.name: _OWN_STACK,
    releases.LIST_RELEASES.name: _OWN_STACK,
    releases.SAVE_BUILD.name: _OWN_STACK,
    releases.LIST_BUILDS.name: _OWN_STACK,
    # Rules for applications. The leader filters the list.
    apps.LIST_APPS.name: _OPEN,
    apps.UPDATE_APP.name: _OWN_STACK,
    # Rules for stored operations, whose stacks only the leader knows.
    stored_operations.START_OPERATION.name: _OPEN,
    stored_operations.FOLLOW_OPERATION.name: _OPEN,
    stored_operations.LIST_OPERATIONS.name: _OPEN,
    stored_operations.CANCEL_OPERATION.name: _OPEN,
    stored_operations.REPORT_OPERATION.name: None,
    # Rules for all other methods.
    permitted_actions.LIST_PERMITTED_ACTIONS.name: _OPEN,  # The leader lists only objects that the user may change.
    images.RESOLVE.name: _OPEN,
    images.OPEN_STACK_STORE.name: _OPEN,
    idempotency.OUTCOME.name: _OPEN,
    **{each.name: _OPEN for each in sign_ins.USER_METHODS},
    routes.STATUS.name: None,
    extensions.LIST_EXTENSIONS.name: None,
    extensions.GET_EXTENSION.name: None,
    extensions.CREATE_EXTENSION.name: None,
    extensions.REMOVE_EXTENSION.name: None,
    extensions.LIST_RESOURCES.name: replace(_OPEN, check=_authorize_resource_list),
    extensions.GET_RESOURCE.name: None,
    extensions.CREATE_RESOURCE.name: None,
    extensions.UPDATE_RESOURCE.name: None,
    extensions.REMOVE_RESOURCE.name: None,
    backup.BACKUP.name: None,
    backup.RESTORE.name: None,
    identity.UNLOCK_KEY.name: None,
    **{each.call.name: _FEATURE_RULES[each.stack_access] for each in list_feature_methods() if each.role is not None},
}
"""The rule for each method. None means that the method affects the whole cluster and is denied."""
