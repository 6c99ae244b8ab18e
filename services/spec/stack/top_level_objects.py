"""Holds the top-level volumes, networks, secrets, and configs of a stack file, keyed by the names that its services
use.
"""

from __future__ import annotations

from collections.abc import Mapping

from swarmbus.kit.model.value import FrozenStruct
from swarmbus.spec.stack.mounts import StackVolume
from swarmbus.spec.stack.networks import StackNetwork
from swarmbus.spec.stack.secrets_configs import StackSecretOrConfig


class TopLevelObjects(FrozenStruct):
    volumes: Mapping[str, StackVolume]
    secrets: Mapping[str, StackSecretOrConfig]
    configs: Mapping[str, StackSecretOrConfig]
    networks: Mapping[str, StackNetwork]

    @property
    def secrets_and_configs(self) -> tuple[StackSecretOrConfig, ...]:
        return (*self.secrets.values(), *self.configs.values())
