"""Checks that an operator may make every write of a planned deployment, so that a denied deployment changes nothing.

Each planned write is turned into the request that the deployment will send, and goes through the rules of that request
in ``stack_permissions`` and ``operator_permissions``. The check grants nothing: each real write is checked again.

Invariant: the dispatcher validates only plans that passed this check, so its errors reveal no more than real writes do.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeVar

from msgspec.structs import replace

from swarmbus.gateway.core.authorization import operator_permissions
from swarmbus.gateway.core.authorization.reserved_labels import LabeledObjectType
from swarmbus.gateway.core.authorization.stack_permissions import get_stack_access_rule
from swarmbus.gateway.core.authorization.stack_scope import ClusterObjectSnapshot, StackScope
from swarmbus.kit.errors import NotFound
from swarmbus.kit.messages import control, networks, secrets_configs
from swarmbus.kit.messages.deployments import (
    CHECKED_OBJECTS_MAX,
    CheckDeploymentRequest,
    PlannedConfig,
    PlannedSecret,
)
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.model.ids import ConfigId, NetworkId, SecretId
from swarmbus.kit.model.objects import Config, Network, Secret, Service
from swarmbus.kit.model.security.system_secrets import SystemSecrets
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.validation.planned_writes import check_planned_counts, name_rejected_object
from swarmbus.kit.model.value import Value

PayloadT = TypeVar("PayloadT", Secret, Config)


def check_deployment_permissions(
    user: User, plan: CheckDeploymentRequest, inventory: ClusterObjectSnapshot, system: SystemSecrets
) -> None:
    """Raise the error of the first write that the operator may not make."""
    check_planned_counts(
        CHECKED_OBJECTS_MAX, networks=plan.networks, secrets=plan.secrets, configs=plan.configs, services=plan.services
    )
    checker = _WriteChecker(user, inventory, system)
    for network in plan.networks:
        with name_rejected_object("network", network.annotations.name):
            checker.check_stack_rule(networks.CREATE_NETWORK.name, networks.CreateNetworkRequest(spec=network))
            operator_permissions.check_network(user, network)
    for secret in plan.secrets:
        with name_rejected_object("secret", secret.spec.annotations.name):
            checker.check_secret(secret)
    for config in plan.configs:
        with name_rejected_object("config", config.spec.annotations.name):
            checker.check_config(config)
    checker = _WriteChecker(user, _with_created_objects(inventory, plan), system)
    for service in plan.services:
        with name_rejected_object("service", service.name):
            checker.check_service(plan.stack, service)


def _with_created_objects(inventory: ClusterObjectSnapshot, plan: CheckDeploymentRequest) -> ClusterObjectSnapshot:
    """Return the objects that exist when the deployment starts to write services."""
    secrets = (each.spec for each in plan.secrets if each.action == "create")
    configs = (each.spec for each in plan.configs if each.action == "create")
    return replace(
        inventory,
        networks=(*inventory.networks, *(Network(id=NetworkId(s.annotations.name), spec=s) for s in plan.networks)),
        secrets=(*inventory.secrets, *(Secret(id=SecretId(s.annotations.name), spec=s) for s in secrets)),
        configs=(*inventory.configs, *(Config(id=ConfigId(s.annotations.name), spec=s) for s in configs)),
    )


class _WriteChecker:
    def __init__(self, user: User, inventory: ClusterObjectSnapshot, system: SystemSecrets) -> None:
        self._user = user
        self._inventory = inventory
        self._system = system
        self._scope = StackScope(user, inventory) if user.stacks else None
        self._services: Sequence[Service] = (
            inventory.services if self._scope is None else tuple(self._scope.own_services.values())
        )

    def check_stack_rule(self, method: str, request: Value) -> None:
        if self._scope is not None:
            get_stack_access_rule(method, self._user).check(self._scope, request)

    def check_service(self, stack: str, planned: PlannedService) -> None:
        user, services, system = self._user, self._services, self._system
        own = (each for each in services if each.spec.annotations.labels.get(STACK_LABEL) == stack)
        old = next((each for each in own if each.name.lower() == planned.name.lower()), None)
        if old is None:
            if planned.spec is not None:
                self.check_stack_rule(control.CREATE_SERVICE.name, control.CreateServiceRequest(spec=planned.spec))
                operator_permissions.check_service_creation(user, planned.spec, services, system)
        elif planned.spec is None:
            self.check_stack_rule(control.REMOVE_SERVICE.name, control.RemoveServiceRequest(service_id=old.id))
            operator_permissions.check_service_removal(user, old.id, services, system)
        else:
            update = control.UpdateServiceRequest(service_id=old.id, version=old.meta.version, spec=planned.spec)
            self.check_stack_rule(control.UPDATE_SERVICE.name, update)
            operator_permissions.check_service_update(user, update, services, system)

    def check_secret(self, planned: PlannedSecret) -> None:
        user, spec = self._user, planned.spec
        if planned.action == "create":
            self.check_stack_rule(secrets_configs.CREATE_SECRET.name, secrets_configs.CreateSecretRequest(spec=spec))
            operator_permissions.check_new_secret(user, spec, self._services, self._system)
            return
        old = self._find_current("secret", self._inventory.secrets, spec.annotations.name)
        update = secrets_configs.UpdateSecretRequest(secret_id=old.id, version=old.meta.version, spec=spec)
        self.check_stack_rule(secrets_configs.UPDATE_SECRET.name, update)
        operator_permissions.check_secret_write(user, old.spec, self._system)
        operator_permissions.check_secret_write(user, spec, self._system)
        labels = old.spec.annotations.labels
        operator_permissions.check_reserved_labels(user, LabeledObjectType.SECRET, spec.annotations, labels)
        if planned.action == "rotate":
            rotation = secrets_configs.RotateSecretRequest(secret_id=old.id, data=b"")
            self.check_stack_rule(secrets_configs.ROTATE_SECRET.name, rotation)
            operator_permissions.check_secret_or_config_rotation(user, old.name, self._services, self._system)

    def check_config(self, planned: PlannedConfig) -> None:
        user, spec, old = self._user, planned.spec, None
        if planned.action == "create":
            self.check_stack_rule(secrets_configs.CREATE_CONFIG.name, secrets_configs.CreateConfigRequest(spec=spec))
        else:
            old = self._find_current("config", self._inventory.configs, spec.annotations.name)
            update = secrets_configs.UpdateConfigRequest(config_id=old.id, version=old.meta.version, spec=spec)
            self.check_stack_rule(secrets_configs.UPDATE_CONFIG.name, update)
        labels = {} if old is None else old.spec.annotations.labels
        operator_permissions.check_reserved_labels(user, LabeledObjectType.CONFIG, spec.annotations, labels)
        operator_permissions.check_stack_expiry(user, spec.annotations, old, self._services, self._system)
        if old is not None and planned.action == "rotate":
            rotation = secrets_configs.RotateConfigRequest(config_id=old.id, data=b"")
            self.check_stack_rule(secrets_configs.ROTATE_CONFIG.name, rotation)
            operator_permissions.check_secret_or_config_rotation(user, old.name, self._services, self._system)

    def _find_current(self, noun: str, objects: Iterable[PayloadT], name: str) -> PayloadT:
        """Return the current version of a secret or config. A hidden one is reported like a missing one."""
        if self._scope is not None:
            return self._scope.find_owned_object(noun, objects, name)
        for each in objects:
            if each.superseded_by is None and each.name.lower() == name.lower():
                return each
        raise NotFound(f"{noun} {name!r} not found")
