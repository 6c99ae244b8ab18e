"""The client API for secrets and configs. A ``ref`` is an ID, a name, or an ID prefix."""

from __future__ import annotations

from collections.abc import Callable

from swarmbus.client.connection import ControlConnection
from swarmbus.client.crud import Kind
from swarmbus.kit.messages import control, secrets_configs
from swarmbus.kit.model.objects import Config, Secret
from swarmbus.kit.model.specs import ConfigSpec, SecretSpec


class Secrets:
    """Manages secrets and their versions. Available as ``client.secrets``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection
        self._all = Kind(connection, secrets_configs.GET_SECRET, lambda reply: reply.secret)

    async def create(self, spec: SecretSpec) -> Secret:
        """Create a secret. Safe to retry, because the request ID makes the call idempotent.

        Raises InvalidArgument with all errors in the spec, or AlreadyExists.
        """
        return (
            await self._connection.create(secrets_configs.CREATE_SECRET, secrets_configs.CreateSecretRequest(spec=spec))
        ).secret

    async def get(self, ref: str, *, stale: bool = False) -> Secret:
        """Return one secret without its data. A name refers to the current version. Raises NotFound."""
        return await self._all.get(ref, stale=stale)

    async def list(self, filters: control.Filters = control.Filters(), *, stale: bool = False) -> tuple[Secret, ...]:
        """Return secrets sorted by name, with superseded versions after the current one."""
        request = control.ListRequest(filters=filters, stale=stale)
        return (await self._connection.call(secrets_configs.LIST_SECRETS, request)).secrets

    async def update(self, ref: str, change: Callable[[SecretSpec], SecretSpec]) -> Secret:
        """Update a secret's labels. Other fields are immutable."""

        def build_request(secret: Secret) -> secrets_configs.UpdateSecretRequest:
            return secrets_configs.UpdateSecretRequest(
                secret_id=secret.id, version=secret.meta.version, spec=change(secret.spec)
            )

        return await self._all.update(ref, secrets_configs.UPDATE_SECRET, build_request)

    async def rotate(self, ref: str, data: bytes, *, request_id: str = "") -> secrets_configs.Rotation:
        """Create a new version and update the services that use it. Failed updates are rolled back. Safe to retry.

        Calls with the same ``request_id`` create only one version.
        """
        request = secrets_configs.RotateSecretRequest(secret_id=(await self.get(ref)).id, data=data)
        return await self._connection.create(
            secrets_configs.ROTATE_SECRET, request, request_id, wait_s=secrets_configs.ACCESS_WAIT_S
        )

    async def remove(self, ref: str) -> Secret:
        """Remove all versions of a secret and return its last state.

        The request is rejected while a service uses it.
        """
        return await self._all.remove(
            ref, secrets_configs.REMOVE_SECRET, lambda secret: secrets_configs.RemoveSecretRequest(secret_id=secret.id)
        )


class Configs:
    """Manages configs and their versions. Available as ``client.configs``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection
        self._all = Kind(connection, secrets_configs.GET_CONFIG, lambda reply: reply.config)

    async def create(self, spec: ConfigSpec) -> Config:
        """Create a config. Safe to retry, because the request ID makes the call idempotent.

        Raises InvalidArgument with all errors in the spec, or AlreadyExists.
        """
        return (
            await self._connection.create(secrets_configs.CREATE_CONFIG, secrets_configs.CreateConfigRequest(spec=spec))
        ).config

    async def get(self, ref: str, *, stale: bool = False) -> Config:
        """Return one config. A name refers to the current version. Raises NotFound."""
        return await self._all.get(ref, stale=stale)

    async def list(
        self, filters: control.Filters = control.Filters(), *, stale: bool = False, bare: bool = False
    ) -> tuple[Config, ...]:
        """Return configs sorted by name, with superseded versions after the current one. ``bare`` omits their data."""
        request = control.ListRequest(filters=filters, stale=stale, bare=bare)
        return (await self._connection.call(secrets_configs.LIST_CONFIGS, request)).configs

    async def update(self, ref: str, change: Callable[[ConfigSpec], ConfigSpec]) -> Config:
        """Update a config's labels. Other fields are immutable."""

        def build_request(config: Config) -> secrets_configs.UpdateConfigRequest:
            return secrets_configs.UpdateConfigRequest(
                config_id=config.id, version=config.meta.version, spec=change(config.spec)
            )

        return await self._all.update(ref, secrets_configs.UPDATE_CONFIG, build_request)

    async def rotate(
        self, ref: str, data: bytes, *, skipped: tuple[str, ...] = (), request_id: str = ""
    ) -> secrets_configs.Rotation:
        """Create a new version and update the services that use it. Failed updates are rolled back. Safe to retry.

        The services named in ``skipped`` keep their version. Calls with the same ``request_id`` create only one version.
        """
        request = secrets_configs.RotateConfigRequest(config_id=(await self.get(ref)).id, data=data, skipped=skipped)
        return await self._connection.create(secrets_configs.ROTATE_CONFIG, request, request_id)

    async def remove(self, ref: str) -> Config:
        """Remove all versions of a config and return its last state.

        The request is rejected while a service uses it.
        """
        return await self._all.remove(
            ref, secrets_configs.REMOVE_CONFIG, lambda config: secrets_configs.RemoveConfigRequest(config_id=config.id)
        )
