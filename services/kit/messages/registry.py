"""The registry of all bus methods. The gateway's permissions and docs/internals/protocol.md are derived from it."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from swarmbus.kit.messages import (
    apps,
    backup,
    consensus,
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
    overlay,
    permitted_actions,
    quotas,
    rebalance,
    registry_logins,
    releases,
    routes,
    runner,
    secrets_configs,
    session,
    sign_ins,
    standalone_containers,
    store,
    stored_operations,
    supervise,
    task_reports,
    volumes,
)
from swarmbus.kit.messages import exec as commands
from swarmbus.kit.messages.method import Call, Cast, Feed
from swarmbus.kit.messages.methods_part import list_feature_methods

PROTOCOL_MODULES = (
    supervise,
    task_reports,
    identity,
    store,
    consensus,
    control,
    idempotency,
    secrets_configs,
    backup,
    networks,
    standalone_containers,
    diagnosis,
    issues,
    host_usage,
    metrics_history,
    images,
    rebalance,
    registry_logins,
    node_storage,
    volumes,
    extensions,
    sign_ins,
    permitted_actions,
    quotas,
    deployments,
    apps,
    releases,
    stored_operations,
    runner,
    session,
    leases,
    logs,
    commands,
    routes,
    overlay,
)


def list_declared_methods(module: ModuleType) -> list[Call[Any, Any] | Feed[Any, Any] | Cast[Any]]:
    """Return the methods that a module declares, in declaration order."""
    return [value for value in vars(module).values() if isinstance(value, Call | Feed | Cast)]


_KIT_METHODS = tuple(*list_declared_methods(module) for module in PROTOCOL_MODULES)
# A feature can serve a method that the kit declares, if the core's client calls that method too.
METHODS = (*_KIT_METHODS, *(method.call for method in list_feature_methods() if method.call not in _KIT_METHODS))
BY_NAME = {method.name: method for method in METHODS}

assert len(BY_NAME) == len(METHODS), "a method's name is used twice"
