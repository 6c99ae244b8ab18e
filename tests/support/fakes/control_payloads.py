"""The secret and config methods of the scripted control server."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from swarmbus.dispatcher.core.control.filters import matches_filters
from swarmbus.dispatcher.core.control.secrets_configs import (
    find_secret_or_config,
    update_secret_or_config,
)
from swarmbus.dispatcher.core.versions.secret_rotation import CONFIGS, SECRETS
from swarmbus.kit.bus.api import Context
from swarmbus.kit.bus.rpc import Table as Methods
from swarmbus.kit.errors import AlreadyExists, Dependents, Details, InvalidArgument, NotFound, Problem
from swarmbus.kit.messages import control, secrets_configs
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.derived_ids import derive_version_id
from swarmbus.kit.model.ids import ConfigId, SecretId
from swarmbus.kit.model.objects import Config, Secret
from swarmbus.kit.state.transaction import build_remove_op, build_update_op, create

if TYPE_CHECKING:
    from tests.support.fakes.control_server import ControlServer


class Payloads:
    """Serves the secret and config methods from the server's state."""

    def __init__(self, server: ControlServer) -> None:
        self._server = server

    def register(self, table: Methods) -> None:
        """Register the handlers in a table."""
        server = self._server
        server.register(table, secrets_configs.LIST_SECRETS, self._list_secrets)
        server.register(table, secrets_configs.GET_SECRET, self._get_secret)
        server.register(table, secrets_configs.CREATE_SECRET, self._create_secret)
        server.register(table, secrets_configs.UPDATE_SECRET, self._update_secret)
        server.register(table, secrets_configs.REMOVE_SECRET, self._remove_secret)
        server.register(table, secrets_configs.ROTATE_SECRET, self._rotate_secret)
        server.register(table, secrets_configs.LIST_CONFIGS, self._list_configs)
        server.register(table, secrets_configs.GET_CONFIG, self._get_config)
        server.register(table, secrets_configs.CREATE_CONFIG, self._create_config)
        server.register(table, secrets_configs.UPDATE_CONFIG, self._update_config)
        server.register(table, secrets_configs.REMOVE_CONFIG, self._remove_config)
        server.register(table, secrets_configs.ROTATE_CONFIG, self._rotate_config)

    def _secret(self, ref: str) -> Secret:
        for secret in self._server.state.secrets.values():
            if ref in {secret.id, secret.spec.annotations.name} and secret.superseded_by is None:
                return secret
        raise NotFound(f"there is no secret {ref!r}")

    def _config(self, ref: str) -> Config:
        for config in self._server.state.configs.values():
            if ref in {config.id, config.spec.annotations.name} and config.superseded_by is None:
                return config
        raise NotFound(f"there is no config {ref!r}")

    def _in_use(self, payload_id: str) -> bool:
        containers = [service.spec.task.container for service in self._server.state.services.values()]
        return any(
            payload_id in {each.secret_id for each in container.secrets}
            or payload_id in {each.config_id for each in container.configs}
            for container in containers
        )

    def _list_secrets(self, context: Context, request: control.ListRequest) -> secrets_configs.SecretList:
        found = sorted(self._server.state.secrets.values(), key=lambda each: each.spec.annotations.name)
        return secrets_configs.SecretList(secrets=tuple(_without_data(each) for each in found))

    def _get_secret(self, context: Context, request: control.GetRequest) -> secrets_configs.SecretReply:
        return secrets_configs.SecretReply(secret=_without_data(self._secret(request.ref)))

    def _create_secret(
        self, context: Context, request: secrets_configs.CreateSecretRequest
    ) -> secrets_configs.SecretReply:
        name = request.spec.annotations.name
        if any(each.spec.annotations.name == name for each in self._server.state.secrets.values()):
            raise AlreadyExists(f"the secret name {name!r} is taken")
        secret = Secret(id=SecretId(self._server.ids.new("secret")), spec=request.spec)
        self._server.commit(create(secret))
        return secrets_configs.SecretReply(secret=_without_data(self._server.state.secrets[secret.id]))

    def _update_secret(
        self, context: Context, request: secrets_configs.UpdateSecretRequest
    ) -> secrets_configs.SecretReply:
        result = update_secret_or_config(self._server.state, SECRETS, request.secret_id, request.version, request.spec)
        self._server.commit(*result.ops)
        return secrets_configs.SecretReply(secret=_without_data(self._server.state.secrets[request.secret_id]))

    def _remove_secret(self, context: Context, request: secrets_configs.RemoveSecretRequest) -> Empty:
        if self._in_use(request.secret_id):
            raise _in_use_error("secret")
        self._server.commit(build_remove_op(find_secret_or_config(self._server.state, SECRETS, request.secret_id)))
        return Empty()

    def _rotate_secret(
        self, context: Context, request: secrets_configs.RotateSecretRequest
    ) -> secrets_configs.Rotation:
        version_id, services = self._rotate(context, SECRETS, request.secret_id, request)
        return secrets_configs.Rotation(secret=_without_data(self._server.state.secrets[version_id]), services=services)

    def _rotate_config(
        self, context: Context, request: secrets_configs.RotateConfigRequest
    ) -> secrets_configs.Rotation:
        version_id, services = self._rotate(context, CONFIGS, request.config_id, request, request.skipped)
        return secrets_configs.Rotation(config=self._server.state.configs[version_id], services=services)

    def _rotate(self, context, kind, ref, request, skipped=()):
        """Create the version as the leader does, and update its services as this server does."""
        server = self._server
        old = find_secret_or_config(server.state, kind, ref)
        fresh = type(old)(
            id=derive_version_id(kind.noun, request.request_id, server.ids.new(kind.noun)),
            spec=replace(old.spec, data=request.data),
            number=old.number + 1,
        )
        server.commit(build_update_op(replace(old, superseded_by=fresh.id)), create(fresh))
        users = [x for x in server.state.services.values() if old.id in kind.used_by(x.spec) and x.name not in skipped]
        for service in users:
            spec = kind.replace_version_references(service.spec, {old.id}, fresh.id)
            update = control.UpdateServiceRequest(service_id=service.id, version=service.meta.version, spec=spec)
            server._update_service(context, update)
        return fresh.id, tuple(service.name for service in users)

    def _list_configs(self, context: Context, request: control.ListRequest) -> secrets_configs.ConfigList:
        found = sorted(self._server.state.configs.values(), key=lambda each: each.spec.annotations.name)
        return secrets_configs.ConfigList(
            configs=tuple(each for each in found if matches_filters(each, request.filters))
        )

    def _get_config(self, context: Context, request: control.GetRequest) -> secrets_configs.ConfigReply:
        return secrets_configs.ConfigReply(config=self._config(request.ref))

    def _create_config(
        self, context: Context, request: secrets_configs.CreateConfigRequest
    ) -> secrets_configs.ConfigReply:
        config = Config(id=ConfigId(self._server.ids.new("config")), spec=request.spec)
        self._server.commit(create(config))
        return secrets_configs.ConfigReply(config=self._server.state.configs[config.id])

    def _update_config(
        self, context: Context, request: secrets_configs.UpdateConfigRequest
    ) -> secrets_configs.ConfigReply:
        result = update_secret_or_config(self._server.state, CONFIGS, request.config_id, request.version, request.spec)
        self._server.commit(*result.ops)
        return secrets_configs.ConfigReply(config=self._server.state.configs[request.config_id])

    def _remove_config(self, context: Context, request: secrets_configs.RemoveConfigRequest) -> Empty:
        if self._in_use(request.config_id):
            raise _in_use_error("config")
        self._server.commit(build_remove_op(find_secret_or_config(self._server.state, CONFIGS, request.config_id)))
        return Empty()


def _without_data(secret: Secret) -> Secret:
    """Return a secret without its data, as the control API shows it."""
    return replace(secret, spec=replace(secret.spec, data=b""))


def _in_use_error(noun: str) -> InvalidArgument:
    """Return the dispatcher's error for an object that a service uses."""
    problem = Problem(path=noun, reason="is used by service web", hint="remove it from them first")
    dependents = Dependents(target_type=noun, target="", noun="service", names="web")
    return InvalidArgument(str(problem), Details(problems=(problem,), dependents=dependents))
