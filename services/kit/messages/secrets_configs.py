"""Control API messages for managing secrets and configs, which the leader's dispatcher handles.

The data of a secret or config is immutable. ``rotate`` creates a new version, which takes over the name.
"""

from __future__ import annotations

from swarmbus.kit.messages.control import GetRequest, ListRequest
from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import Empty, declare_user_list, declare_user_query, declare_user_write
from swarmbus.kit.model.ids import ConfigId, SecretId
from swarmbus.kit.model.objects import Config, Secret
from swarmbus.kit.model.specs import ConfigSpec, SecretSpec
from swarmbus.kit.model.value import Value


class SecretReply(Value):
    """One secret, without its data."""

    secret: Secret


class SecretList(Value):
    """Secrets without their data, sorted by name. Older versions of a secret come after the newer ones."""

    secrets: tuple[Secret, ...] = ()


class CreateSecretRequest(Order):
    """Create a secret. Repeating a request with the same request ID creates only one."""

    spec: SecretSpec
    request_id: str = ""


class UpdateSecretRequest(Order):
    """Update a secret's labels. All other fields are immutable."""

    secret_id: SecretId
    version: int
    spec: SecretSpec


class RemoveSecretRequest(Order):
    """Remove a secret and all of its versions. Fails if a service uses any of them."""

    secret_id: SecretId


class RotateSecretRequest(Order):
    """Create a new version with this data, and update the services that use it.

    A service whose update fails is rolled back.
    """

    secret_id: SecretId
    data: bytes
    request_id: str = ""


class ConfigReply(Value):
    """One config with its data."""

    config: Config


class ConfigList(Value):
    """Configs, sorted by name. Older versions of a config come after the newer ones."""

    configs: tuple[Config, ...] = ()


class CreateConfigRequest(Order):
    """Create a config. Repeating a request with the same request ID creates only one."""

    spec: ConfigSpec
    request_id: str = ""


class UpdateConfigRequest(Order):
    """Update a config's labels. All other fields are immutable."""

    config_id: ConfigId
    version: int
    spec: ConfigSpec


class RemoveConfigRequest(Order):
    """Remove a config and all of its versions. Fails if a service uses any of them."""

    config_id: ConfigId


class RotateConfigRequest(Order):
    """Create a new version with this data, and update the services that use it.

    A service whose update fails is rolled back.
    """

    config_id: ConfigId
    data: bytes
    request_id: str = ""
    skipped: tuple[str, ...] = ()
    """The names of the services that keep their version."""


class Rotation(Value):
    """A rotation that has started, with the new version and the services that are being updated."""

    secret: Secret | None = None
    config: Config | None = None
    services: tuple[str, ...] = ()
    """The names of the services."""


LIST_SECRETS = declare_user_list("control.list_secrets", ListRequest, SecretList)
GET_SECRET = declare_user_query("control.get_secret", GetRequest, SecretReply)
CREATE_SECRET = declare_user_write("control.create_secret", CreateSecretRequest, SecretReply)
UPDATE_SECRET = declare_user_write("control.update_secret", UpdateSecretRequest, SecretReply)
REMOVE_SECRET = declare_user_write("control.remove_secret", RemoveSecretRequest, Empty)
ACCESS_WAIT_S = 25.0
"""How long the rotation of a port's passwords waits for gateways. It is enough for a node to restart."""
ROTATE_SECRET = declare_user_write("control.rotate_secret", RotateSecretRequest, Rotation)
LIST_CONFIGS = declare_user_list("control.list_configs", ListRequest, ConfigList)
GET_CONFIG = declare_user_query("control.get_config", GetRequest, ConfigReply)
CREATE_CONFIG = declare_user_write("control.create_config", CreateConfigRequest, ConfigReply)
UPDATE_CONFIG = declare_user_write("control.update_config", UpdateConfigRequest, ConfigReply)
REMOVE_CONFIG = declare_user_write("control.remove_config", RemoveConfigRequest, Empty)
ROTATE_CONFIG = declare_user_write("control.rotate_config", RotateConfigRequest, Rotation)
