"""Defines which methods each role may call over the remote API. Methods that aren't listed are denied.

A viewer can read, except for the data that ``redaction`` hides. An operator can deploy, within the limits that
the leader enforces. An admin can do everything that the control socket allows. Add each new control API method to
one of these lists or to ``NOT_FOR_USERS``. A feature declares the roles of its own methods.
"""

from __future__ import annotations

from typing import Any

from swarmbus.kit.errors import PermissionDenied, SwarmError, Unauthenticated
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
from swarmbus.kit.messages.method import Call, Feed
from swarmbus.kit.messages.methods_part import list_feature_methods
from swarmbus.kit.model.security.users import User, UserRole, format_expiry


def _list_feature_methods(role: UserRole) -> list[Call[Any, Any]]:
    return [each.call for each in list_feature_methods() if each.role is role]


_VIEWER_METHODS: tuple[Call[Any, Any] | Feed[Any, Any], ...] = (
    control.GET_CLUSTER,
    control.LIST_NODES,
    control.GET_NODE,
    control.LIST_SERVICES,
    control.GET_SERVICE,
    control.SERVICE_STATUSES,
    control.LIST_TASKS,
    control.COUNT_TASKS,
    control.GET_TASK,
    control.WATCH,
    control.VERSION,
    control.WHOAMI,
    secrets_configs.LIST_SECRETS,
    secrets_configs.GET_SECRET,
    secrets_configs.LIST_CONFIGS,
    secrets_configs.GET_CONFIG,
    networks.LIST_NETWORKS,
    networks.GET_NETWORK,
    volumes.LIST_VOLUMES,
    volumes.GET_VOLUME,
    volumes.LIST_LOCAL_VOLUMES,
    volumes.VOLUME_NOTICES,
    volumes.VOLUME_PROBLEMS,
    extensions.LIST_EXTENSIONS,
    extensions.GET_EXTENSION,
    extensions.LIST_RESOURCES,
    extensions.GET_RESOURCE,
    diagnosis.HISTORY,
    diagnosis.WHY,
    issues.LIST_ISSUES,
    host_usage.NODE_USAGE,
    node_storage.MEASURE_NODE,
    metrics_history.METRICS,
    task_reports.TASK_REPORTS,
    leases.GET_LEASE,
    quotas.LIST_QUOTAS,
    quotas.CHECK_QUOTAS,
    registry_logins.LIST_LOGINS,
    releases.LIST_RELEASES,
    stored_operations.LIST_OPERATIONS,
    apps.LIST_APPS,
    logs.SUBSCRIBE,
    routes.STATUS,
    *sign_ins.USER_METHODS,
    EXEC,  # Viewers may use exec only to read resource usage. The leader rejects other uses.
    *_list_feature_methods(UserRole.VIEWER),
)
_OPERATOR_METHODS: tuple[Call[Any, Any] | Feed[Any, Any], ...] = (
    control.CREATE_SERVICE,
    control.UPDATE_SERVICE,
    control.REMOVE_SERVICE,
    control.REMOVE_TASK,
    deployments.CHECK_DEPLOYMENT,
    permitted_actions.LIST_PERMITTED_ACTIONS,
    secrets_configs.CREATE_SECRET,
    secrets_configs.UPDATE_SECRET,
    secrets_configs.REMOVE_SECRET,
    secrets_configs.ROTATE_SECRET,
    secrets_configs.CREATE_CONFIG,
    secrets_configs.UPDATE_CONFIG,
    secrets_configs.REMOVE_CONFIG,
    secrets_configs.ROTATE_CONFIG,
    networks.CREATE_NETWORK,
    networks.REMOVE_NETWORK,
    volumes.KEEP_VOLUME,
    volumes.REMOVE_LOCAL_VOLUME,
    rebalance.REBALANCE,
    idempotency.OUTCOME,
    registry_logins.CHECK_LOGIN,
    registry_logins.SET_LOGIN,
    registry_logins.REMOVE_LOGIN,
    images.RESOLVE,
    images.OPEN_STACK_STORE,
    releases.START_RELEASE,
    releases.REPORT_REJECTION,
    releases.FOLLOW_RELEASE,
    releases.GET_RELEASE,
    releases.SAVE_BUILD,
    releases.LIST_BUILDS,  # A log has the build's command lines, which can contain the values of variables.
    apps.UPDATE_APP,
    stored_operations.START_OPERATION,
    stored_operations.FOLLOW_OPERATION,
    stored_operations.CANCEL_OPERATION,
    EXEC_INPUT,
    *_list_feature_methods(UserRole.OPERATOR),
)
_ADMIN_METHODS: tuple[Call[Any, Any] | Feed[Any, Any], ...] = (
    control.UPDATE_CLUSTER,
    control.UPDATE_NODE,
    control.REMOVE_NODE,
    node_storage.PRUNE_NODE,
    volumes.CREATE_VOLUME,
    volumes.UPDATE_VOLUME,
    volumes.REMOVE_VOLUME,
    extensions.CREATE_EXTENSION,
    extensions.REMOVE_EXTENSION,
    extensions.CREATE_RESOURCE,  # User accounts are stored as resources, so only admins may change resources.
    extensions.UPDATE_RESOURCE,
    extensions.REMOVE_RESOURCE,
    backup.BACKUP,
    backup.RESTORE,
    identity.UNLOCK_KEY,
    quotas.SET_QUOTA,
    quotas.REMOVE_QUOTA,
    stored_operations.REPORT_OPERATION,
    *_list_feature_methods(UserRole.ADMIN),
)
MINIMUM_ROLE = {
    **{method.name: UserRole.VIEWER for method in _VIEWER_METHODS},
    **{method.name: UserRole.OPERATOR for method in _OPERATOR_METHODS},
    **{method.name: UserRole.ADMIN for method in _ADMIN_METHODS},
}
CHECKED_BY_LEADER = frozenset(
    method.name
    for method in (EXEC, apps.LIST_APPS, stored_operations.LIST_OPERATIONS, *sign_ins.USER_METHODS, *_OPERATOR_METHODS)
    if method is not idempotency.OUTCOME
)
"""The methods for which a role isn't sufficient, because the leader must judge the request."""
NOT_FOR_USERS = frozenset({"control.leave", metrics_history.WATCH_HISTORY.name, sign_ins.RECORD_USE.name})
"""The control API methods that only nodes may call."""
_ROLE_DESCRIPTIONS = {
    UserRole.VIEWER: "has read-only access",
    UserRole.OPERATOR: "can deploy, but cannot change nodes, cluster volumes, users, or the cluster, or view its keys",
}


def find_authorization_error(name: str, user: User | None, now: float) -> SwarmError | None:
    """Return the error if a user may not call a method, or None. ``user`` is None if no user has the caller's key."""
    if user is None:
        return Unauthenticated(
            "no user in this cluster has your key or session: sign in again, or ask an admin for a new credential "
            "(`swarmctl user renew` or `swarmctl user create`)"
        )
    if now >= user.ends_at:
        return Unauthenticated(
            f"access for {user.name} expired on {format_expiry(user.ends_at)}: ask an admin for a new credential "
            f"(`swarmctl user renew {user.name}`)"
        )
    minimum = MINIMUM_ROLE.get(name)
    if minimum is None:
        return PermissionDenied(f"{name} is not available to users")
    if not user.role.covers(minimum):
        return PermissionDenied(f"{user.name} {_ROLE_DESCRIPTIONS[user.role]}: ask an admin for the role {minimum}")
    return None
