"""Messages for cluster backups."""

from __future__ import annotations

from swarmbus.kit.messages.method import MANAGERS, Owner, declare_leader_call
from swarmbus.kit.model.value import Value


class KitSecretsRequest(Value, frozen=True, kw_only=True):
    """Read the master key, and the secrets with these names."""

    names: tuple[str, ...] = ()


class KitSecrets(Value, frozen=True, kw_only=True):
    """The values for a recovery kit."""

    master_key: str = ""
    """Empty if the cluster has none."""
    values: dict[str, bytes] = {}
    """The values of the requested secrets that exist, by name. The value of an external secret is empty."""


READ_KIT_SECRETS = declare_leader_call(
    "recovery.read_kit_secrets", KitSecretsRequest, KitSecrets, Owner.DISPATCHER, MANAGERS
)
"""Only admins may call this. They can also read every secret from a cluster backup."""
