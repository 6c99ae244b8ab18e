"""Defines which methods each role may call over the remote API. Methods that aren't listed are denied.

A viewer can read, except for the data that ``redaction`` hides. An operator can deploy, within the limits in
``operator_permissions``. An admin can do everything that the control socket allows. Add each new control API method to
one of these lists or to ``NOT_FOR_USERS``.
"""

from __future__ import annotations

from swarmbus.gateway.core.authorization.stack_permissions import FOR_OPERATORS
from swarmbus.kit.errors import PermissionDenied, SwarmError, Unauthenticated
from swarmbus.kit.messages import (
    alerts,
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
    logs,
    metrics_history,
    networks,
    quotas,
    rebalance,
    routes,
    secrets_configs,
    volumes,
)
from swarmbus.kit.messages.exec import INPUT as EXEC_INPUT
from swarmbus.kit.messages.exec import OPEN as EXEC
from swarmbus.kit.model.security.users import User, UserRole, format_expiry

_VIEWER_METHODS = (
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
    metrics_history.METRICS,
    quotas.LIST_QUOTAS,
    quotas.CHECK_QUOTAS,
    logs.SUBSCRIBE,
    routes.STATUS,
    EXEC,  # Viewers may use exec only to read resource usage. ``operator_permissions`` rejects other uses.
)
_OPERATOR_METHODS = (
    control.CREATE_SERVICE,
    control.UPDATE_SERVICE,
    control.REMOVE_SERVICE,
    control.REMOVE_TASK,
    deployments.CHECK_DEPLOYMENT,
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
    rebalance.REBALANCE,
    idempotency.OUTCOME,
    images.RESOLVE,
    images.OPEN_STACK_STORE,
    EXEC_INPUT,
)
_ADMIN_METHODS = (
    control.UPDATE_CLUSTER,
    control.UPDATE_NODE,
    control.REMOVE_NODE,
    volumes.CREATE_VOLUME,
    volumes.UPDATE_VOLUME,
    volumes.REMOVE_VOLUME,
    volumes.KEEP_VOLUME,
    volumes.PLAN_VOLUME_MOVE,
    volumes.REMOVE_LOCAL_VOLUME,
    extensions.CREATE_EXTENSION,
    extensions.REMOVE_EXTENSION,
    extensions.CREATE_RESOURCE,  # User accounts are stored as resources, so only admins may change resources.
    extensions.UPDATE_RESOURCE,
    extensions.REMOVE_RESOURCE,
    backup.BACKUP,
    backup.RESTORE,
    identity.UNLOCK_KEY,
    alerts.TRY,
    quotas.SET_QUOTA,
    quotas.REMOVE_QUOTA,
)
MINIMUM_ROLE = {
    **{method.name: UserRole.VIEWER for method in _VIEWER_METHODS},
    **{method.name: UserRole.OPERATOR for method in _OPERATOR_METHODS},
    **{method.name: UserRole.ADMIN for method in _ADMIN_METHODS},
}
ROLE_IS_ENOUGH = frozenset(
    {
        *(
            method.name for method in _VIEWER_METHODS if method not in (EXEC, quotas.CHECK_QUOTAS)
        ),  # ``redaction`` removes hidden data from the replies to these methods.
        # Operators may rebalance, because rebalancing can't move system services: those are jobs, global, or pinned to
        # a node.
        rebalance.REBALANCE.name,
        idempotency.OUTCOME.name,
        images.RESOLVE.name,
        # This method is safe for operators, because its request has no fields and the leader chooses the image store's
        # spec.
        images.OPEN_STACK_STORE.name,
        EXEC_INPUT.name,  # The leader accepts exec input only from the user who opened the session.
        *FOR_OPERATORS,
    }
)
"""The methods for which the caller's role is sufficient, without a check by ``operator_permissions``.

A method that ``operator_permissions`` doesn't check and that isn't listed here is denied.
"""
NOT_FOR_USERS = frozenset({"control.leave", metrics_history.WATCH_HISTORY.name})
"""The control API methods that only nodes may call."""
_ROLE_DESCRIPTIONS = {
    UserRole.VIEWER: "has read-only access",
    UserRole.OPERATOR: "can deploy, but cannot change nodes, volumes, users, or the cluster, or view its keys",
}


def find_authorization_error(name: str, user: User | None, now: float) -> SwarmError | None:
    """Return the error if a user may not call a method, or None. ``user`` is None if no user has the caller's key."""
    if user is None:
        return Unauthenticated(
            "no user in this cluster has your key: ask an admin for a new credential (`swarmctl user create`)"
        )
    if now >= user.ends_at:
        return Unauthenticated(
            f"access for {user.name} expired on {format_expiry(user.ends_at)}: ask an admin for a new credential "
            f"(`swarmctl user rm {user.name}`, then `swarmctl user create`)"
        )
    minimum = UserRole.OPERATOR if user.stacks and name in FOR_OPERATORS else MINIMUM_ROLE.get(name)
    if minimum is None:
        return PermissionDenied(f"{name} is not available to users")
    if not user.role.covers(minimum):
        return PermissionDenied(f"{user.name} {_ROLE_DESCRIPTIONS[user.role]}: ask an admin for the role {minimum}")
    return None
