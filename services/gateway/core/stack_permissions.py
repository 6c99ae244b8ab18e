"""Defines the rules for each control API method when the caller's access is limited to certain stacks.

The gateway applies these rules in addition to ``role_permissions``. A rule specifies which objects to load, how to
check and rewrite the request, and how to filter the reply.

Invariants:

- A method without a rule is denied.
- Names and IDs in a request are resolved only within the user's stacks. To the user, an object outside those stacks is
  indistinguishable from one that doesn't exist.
- A reply contains only objects that ``stack_scope`` makes visible to the user.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.gateway.core.operator_permissions import is_read_by, planned_specs
from swarmbus.gateway.core.stack_admission import (
    check_expiry_volumes,
    check_labels,
    check_name,
    check_network_names,
    check_service,
    check_volumes,
)
from swarmbus.gateway.core.stack_scope import StackScope, format_stacks
from swarmbus.kit.errors import Conflict, InvalidArgument, PermissionDenied
from swarmbus.kit.messages import (
    alerts,
    backup,
    control,
    diagnosis,
    extensions,
    idempotency,
    identity,
    images,
    issues,
    logs,
    networks,
    quotas,
    rebalance,
    routes,
    secrets_configs,
    volumes,
)
from swarmbus.kit.messages.exec import INPUT as EXEC_INPUT
from swarmbus.kit.messages.exec import OPEN as EXEC
from swarmbus.kit.messages.exec import OpenExec
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Config, Secret, Service, Task
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.stacks import STACK_LABEL, matches_any_stack

EVERYTHING = ("services", "secrets", "configs", "networks", "volumes", "local_volumes")
"""The object types to load when a request, reply, or error could mention any object by name."""
_SERVICES = ("services",)
_TASKS = ("services", "tasks")
_NO_SERVICE = ServiceId("none")
"""A placeholder ID for a user who has no services, because an empty filter would match every service."""


def _unchanged(bounds: StackScope, request: Any) -> Any:
    return request


class Rule(Struct, frozen=True, kw_only=True):
    """Defines how a method is handled for a stack-scoped user."""

    reads: tuple[str, ...] = _SERVICES
    """The fields of ``Inventory`` to load."""
    check: Callable[[StackScope, Any], Any] = _unchanged
    """Returns the request to forward, or raises an error to deny it."""
    filter_reply: Callable[[StackScope, Any], Any] = StackScope.filter_reply
    """Returns the part of a reply or stream item that the user may see."""


_OPEN = Rule(reads=(), filter_reply=_unchanged)
"""The rule for methods that involve no stack's data."""


def rule_for(name: str, user: User) -> Rule:
    """Return the rule for a method. Raises PermissionDenied for cluster-wide methods."""
    rule = RULES.get(name)
    if rule is None:
        raise PermissionDenied(
            f"{user.name} is limited to {format_stacks(user)}, and {name} applies to the whole cluster: ask an admin"
        )
    return rule


# -- reads


def _resolve_ref(noun: str, kind: str) -> Callable[[StackScope, control.GetRequest], control.GetRequest]:
    def check(bounds: StackScope, request: control.GetRequest) -> control.GetRequest:
        return replace(request, ref=bounds.find(noun, getattr(bounds.inventory, kind), request.ref).id)

    return check


def _task(bounds: StackScope, ref: str) -> Task:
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
        raise bounds.not_found("task", ref)
    return found[0]


def _get_task(bounds: StackScope, request: control.GetRequest) -> control.GetRequest:
    return replace(request, ref=_task(bounds, request.ref).id)


def _list_tasks(bounds: StackScope, request: control.ListRequest) -> control.ListRequest:
    """Restrict a task list request to the user's services.

    Filtering only the reply isn't enough: in a large cluster, the user's tasks might not be among the first results.
    """
    wanted = request.filters.service_ids or bounds.own_services
    own = tuple(each for each in wanted if each in bounds.own_services) or (_NO_SERVICE,)
    return replace(request, filters=replace(request.filters, service_ids=own))


def _statuses(bounds: StackScope, request: control.StatusesRequest) -> control.StatusesRequest:
    found = (bounds.find("service", bounds.inventory.services, each) for each in request.service_ids)
    return replace(request, service_ids=tuple(each.id for each in found))


def _logs(bounds: StackScope, request: logs.SubscribeLogs) -> logs.SubscribeLogs:
    selector = request.selector
    if selector.node_ids:
        raise InvalidArgument.at(
            "selector.node_ids", f"would include logs from outside {bounds.stacks}", hint="specify services or tasks"
        )
    services = (bounds.find("service", bounds.inventory.services, each).id for each in selector.service_ids)
    tasks = (_task(bounds, each).id for each in selector.task_ids)
    return replace(request, selector=logs.LogSelector(service_ids=tuple(services), task_ids=tuple(tasks)))


def _filter_log_lines(bounds: StackScope, batch: logs.LogBatch) -> logs.LogBatch:
    return replace(batch, lines=tuple(each for each in batch.lines if each.service_id in bounds.own_services))


def _why(bounds: StackScope, request: diagnosis.WhyRequest) -> diagnosis.WhyRequest:
    for service in bounds.own_services.values():
        if request.ref in {service.id, service.name}:
            return replace(request, ref=service.id)
    return replace(request, ref=_task(bounds, request.ref).id)


def _filter_issues(bounds: StackScope, reply: issues.NeedsReply) -> issues.NeedsReply:
    return bounds.masked(bounds.filter_reply(reply))  # type: ignore[no-any-return]


def _notices(bounds: StackScope, request: volumes.VolumeNoticesRequest) -> volumes.VolumeNoticesRequest:
    for spec in request.specs:
        if spec.annotations.name not in bounds.own_names:
            check_name(bounds, spec.annotations)
        check_volumes(bounds, spec)
    return request


def _own_quotas(bounds: StackScope, reply: quotas.QuotaList) -> quotas.QuotaList:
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


def _check_quotas(bounds: StackScope, request: quotas.CheckQuotasRequest) -> quotas.CheckQuotasRequest:
    if not matches_any_stack(request.stack, bounds.user.stacks):
        raise InvalidArgument.at("stack", f"is not in {bounds.stacks}", request.stack)
    for spec in planned_specs(bounds.user, request):
        check_network_names(bounds, request.stack, spec)
    return request


# -- writes


def _create_service(bounds: StackScope, request: control.CreateServiceRequest) -> control.CreateServiceRequest:
    check_name(bounds, request.spec.annotations)
    check_service(bounds, request.spec)
    return request


def _update_service(bounds: StackScope, request: control.UpdateServiceRequest) -> control.UpdateServiceRequest:
    before = _own_service(bounds, request.service_id)
    if before.meta.version != request.version:
        raise Conflict(f"service {before.name} was modified concurrently: try again")
    spec = before.previous_spec if request.rollback else request.spec
    if spec is not None:
        check_labels(bounds, before, spec.annotations)
        check_service(bounds, spec, before.spec)
    return replace(request, service_id=before.id)


def _remove_service(bounds: StackScope, request: control.RemoveServiceRequest) -> control.RemoveServiceRequest:
    return replace(request, service_id=_own_service(bounds, request.service_id).id)


def _own_service(bounds: StackScope, ref: str) -> Service:
    return bounds.find_own("service", bounds.inventory.services, ref)


def _remove_task(bounds: StackScope, request: control.RemoveTaskRequest) -> control.RemoveTaskRequest:
    return replace(request, task_id=_task(bounds, request.task_id).id)


def _open_exec(bounds: StackScope, request: OpenExec) -> OpenExec:
    return replace(request, task_id=_task(bounds, request.task_id).id)


def _create(bounds: StackScope, request: Any) -> Any:
    check_name(bounds, request.spec.annotations)
    check_expiry_volumes(bounds, request.spec.annotations)
    return request


def _payload(bounds: StackScope, request: Any) -> Secret | Config:
    if hasattr(request, "secret_id"):
        return bounds.find_own("secret", bounds.inventory.secrets, request.secret_id)
    return bounds.find_own("config", bounds.inventory.configs, request.config_id)


def _update_payload(bounds: StackScope, request: Any) -> Any:
    obj = _payload(bounds, request)
    check_labels(bounds, obj, request.spec.annotations)
    check_expiry_volumes(bounds, request.spec.annotations)
    return _with_resolved_id(request, obj)


def _remove_payload(bounds: StackScope, request: Any) -> Any:
    return _with_resolved_id(request, _payload(bounds, request))


def _rotate_payload(bounds: StackScope, request: Any) -> Any:
    """Reject the rotation of a secret or config that other stacks use, because it would replace their tasks."""
    obj = _payload(bounds, request)
    for service in bounds.others:
        if is_read_by(service, obj.name):
            raise PermissionDenied(f"{obj.name} is also used outside {bounds.stacks}: ask an admin to rotate it")
    return _with_resolved_id(request, obj)


def _with_resolved_id(request: Any, obj: Secret | Config) -> Any:
    return replace(request, **{"secret_id" if isinstance(obj, Secret) else "config_id": obj.id})


def _remove_network(bounds: StackScope, request: networks.RemoveNetworkRequest) -> networks.RemoveNetworkRequest:
    return replace(request, network_id=bounds.find_own("network", bounds.inventory.networks, request.network_id).id)


def _rebalance(bounds: StackScope, request: rebalance.RebalanceRequest) -> rebalance.RebalanceRequest:
    found = [_own_service(bounds, each) for each in request.services] or [
        each for each in bounds.own_services.values() if isinstance(each.spec.mode, Replicated)
    ]
    if not found:
        raise bounds.not_found("service", "")
    return replace(request, services=tuple(each.id for each in found))


def _filter_moves(bounds: StackScope, reply: rebalance.RebalanceReply) -> rebalance.RebalanceReply:
    own = tuple(each for each in reply.moves if each.service_name in bounds.own_names)
    known = {*(each.id for each in bounds.inventory.tasks), *(each.successor for each in own)}
    return replace(reply, moves=own, under_way=tuple(each for each in reply.under_way if each in known))


def _local_volume(bounds: StackScope, request: Any) -> Any:
    """Allow the user to pin or remove a local volume only if it belongs to one of their stacks.

    Without this permission, preview environments would leave volumes behind permanently. It adds no risk, because the
    user's tasks can already empty these volumes. A volume that an admin granted to a service isn't included, because
    its name is outside the stack.
    """
    name = request.name.partition("/")[2] or request.name  # Strip the prefix from docker/NAME or node/NAME.
    if not bounds.is_own_name(name) or bounds.is_mounted_outside(name):
        raise bounds.not_found("volume", request.name)
    return request


_WITH_SECRETS = ("services", "secrets")
_WITH_CONFIGS = ("services", "configs")
_MASK_NAMES: Callable[[StackScope, Any], Any] = StackScope.masked

RULES: dict[str, Rule | None] = {
    # The user can see the cluster's identity, and the names and states of its nodes.
    control.GET_CLUSTER.name: Rule(reads=()),
    control.UPDATE_CLUSTER.name: None,
    control.LIST_NODES.name: Rule(reads=()),
    control.GET_NODE.name: Rule(reads=()),
    control.UPDATE_NODE.name: None,
    control.REMOVE_NODE.name: None,
    control.VERSION.name: _OPEN,
    control.WHOAMI.name: _OPEN,
    # Rules for services and their tasks.
    control.LIST_SERVICES.name: Rule(),
    control.GET_SERVICE.name: Rule(check=_resolve_ref("service", "services")),
    control.CREATE_SERVICE.name: Rule(reads=EVERYTHING, check=_create_service),
    control.UPDATE_SERVICE.name: Rule(reads=EVERYTHING, check=_update_service),
    control.REMOVE_SERVICE.name: Rule(check=_remove_service),
    control.SERVICE_STATUSES.name: Rule(check=_statuses),
    control.LIST_TASKS.name: Rule(check=_list_tasks),
    control.COUNT_TASKS.name: Rule(),
    control.GET_TASK.name: Rule(reads=_TASKS, check=_get_task),
    control.REMOVE_TASK.name: Rule(reads=_TASKS, check=_remove_task),
    EXEC.name: Rule(reads=_TASKS, check=_open_exec, filter_reply=_unchanged),
    EXEC_INPUT.name: _OPEN,  # The dispatcher checks that this user opened the exec session.
    logs.SUBSCRIBE.name: Rule(reads=_TASKS, check=_logs, filter_reply=_filter_log_lines),
    rebalance.REBALANCE.name: Rule(reads=_TASKS, check=_rebalance, filter_reply=_filter_moves),
    # Rules for secrets and configs.
    secrets_configs.LIST_SECRETS.name: Rule(),
    secrets_configs.GET_SECRET.name: Rule(reads=_WITH_SECRETS, check=_resolve_ref("secret", "secrets")),
    secrets_configs.CREATE_SECRET.name: Rule(check=_create),
    secrets_configs.UPDATE_SECRET.name: Rule(reads=_WITH_SECRETS, check=_update_payload),
    secrets_configs.REMOVE_SECRET.name: Rule(reads=_WITH_SECRETS, check=_remove_payload),
    secrets_configs.ROTATE_SECRET.name: Rule(reads=_WITH_SECRETS, check=_rotate_payload),
    secrets_configs.LIST_CONFIGS.name: Rule(),
    secrets_configs.GET_CONFIG.name: Rule(reads=_WITH_CONFIGS, check=_resolve_ref("config", "configs")),
    secrets_configs.CREATE_CONFIG.name: Rule(check=_create),
    secrets_configs.UPDATE_CONFIG.name: Rule(reads=_WITH_CONFIGS, check=_update_payload),
    secrets_configs.REMOVE_CONFIG.name: Rule(reads=_WITH_CONFIGS, check=_remove_payload),
    secrets_configs.ROTATE_CONFIG.name: Rule(reads=_WITH_CONFIGS, check=_rotate_payload),
    # Rules for networks and volumes.
    networks.LIST_NETWORKS.name: Rule(),
    networks.GET_NETWORK.name: Rule(reads=("services", "networks"), check=_resolve_ref("network", "networks")),
    networks.CREATE_NETWORK.name: Rule(check=_create),
    networks.REMOVE_NETWORK.name: Rule(reads=("services", "networks"), check=_remove_network),
    volumes.LIST_VOLUMES.name: Rule(),
    volumes.GET_VOLUME.name: Rule(reads=("services", "volumes"), check=_resolve_ref("volume", "volumes")),
    volumes.CREATE_VOLUME.name: None,
    volumes.UPDATE_VOLUME.name: None,
    volumes.REMOVE_VOLUME.name: None,
    volumes.LIST_LOCAL_VOLUMES.name: Rule(),
    volumes.KEEP_VOLUME.name: Rule(reads=EVERYTHING, check=_local_volume, filter_reply=_MASK_NAMES),
    volumes.REMOVE_LOCAL_VOLUME.name: Rule(reads=EVERYTHING, check=_local_volume),
    volumes.VOLUME_NOTICES.name: Rule(reads=EVERYTHING, check=_notices, filter_reply=_MASK_NAMES),
    volumes.VOLUME_PROBLEMS.name: Rule(reads=EVERYTHING, filter_reply=_filter_issues),
    # Rules for events and diagnostics. ``stack_event_filter`` filters the events.
    control.WATCH.name: Rule(),
    diagnosis.HISTORY.name: Rule(),
    diagnosis.WHY.name: Rule(reads=(*EVERYTHING, "tasks"), check=_why, filter_reply=_MASK_NAMES),
    issues.NEEDS.name: Rule(reads=EVERYTHING, filter_reply=_filter_issues),
    # Rules for quotas.
    quotas.LIST_QUOTAS.name: Rule(filter_reply=_own_quotas),
    quotas.CHECK_QUOTAS.name: Rule(reads=EVERYTHING, check=_check_quotas, filter_reply=_unchanged),
    quotas.SET_QUOTA.name: None,
    quotas.REMOVE_QUOTA.name: None,
    # Rules for all other methods.
    images.RESOLVE.name: _OPEN,
    idempotency.OUTCOME.name: _OPEN,
    routes.STATUS.name: None,
    extensions.LIST_EXTENSIONS.name: None,
    extensions.GET_EXTENSION.name: None,
    extensions.CREATE_EXTENSION.name: None,
    extensions.REMOVE_EXTENSION.name: None,
    extensions.LIST_RESOURCES.name: None,
    extensions.GET_RESOURCE.name: None,
    extensions.CREATE_RESOURCE.name: None,
    extensions.UPDATE_RESOURCE.name: None,
    extensions.REMOVE_RESOURCE.name: None,
    backup.BACKUP.name: None,
    backup.RESTORE.name: None,
    identity.UNLOCK_KEY.name: None,
    alerts.TRY.name: None,
}
"""The rule for each method. None means that the method affects the whole cluster and is denied."""
FOR_OPERATORS = frozenset({volumes.KEEP_VOLUME.name, volumes.REMOVE_LOCAL_VOLUME.name})
"""Methods that normally require an admin, because they can affect the data in any volume.

An operator who is limited to certain stacks may call them for the volumes of those stacks.
"""
