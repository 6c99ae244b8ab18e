"""The control API message that checks a stack deployment before any of its writes is sent."""

from __future__ import annotations

from typing import Final, Literal

from swarmbus.kit.messages.method import declare_user_query
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.model.specs import ConfigSpec, NetworkSpec, SecretSpec
from swarmbus.kit.model.value import Value

CHECKED_OBJECTS_MAX: Final = 200
"""The maximum number of objects of each type in one check."""
PayloadAction = Literal["create", "rotate", "update"]


class PlannedSecret(Value):
    """A secret that a deployment creates, rotates, or relabels. The spec has no data."""

    action: PayloadAction
    spec: SecretSpec


class PlannedConfig(Value):
    """A config that a deployment creates, rotates, or relabels. The spec has no data."""

    action: PayloadAction
    spec: ConfigSpec


class CheckDeploymentRequest(Value):
    """Check whether the cluster would accept a deployment's writes from this user, without changing anything.

    If it wouldn't, the call fails with the error of the first rejected write. Services refer to a network, secret, or
    config that doesn't exist yet by using its name as the ID.
    """

    stack: str
    networks: tuple[NetworkSpec, ...] = ()
    """The networks to create."""
    secrets: tuple[PlannedSecret, ...] = ()
    configs: tuple[PlannedConfig, ...] = ()
    services: tuple[PlannedService, ...] = ()
    """The services, in the order in which they are deployed."""
    drops_protections: bool = False
    """Whether ports may lose protections, such as ``basic-auth``."""


class ExposedVolume(Value):
    """A volume that an admin-only service gains, although an operator could have written to it."""

    name: str
    service: str
    privilege: str
    """The reason that the service is admin-only, worded to follow its name."""
    is_known: bool
    """Whether a service that an operator could change is known to have mounted it."""

    def describe(self) -> str:
        return (
            f"{self.service} {self.privilege}, and would mount volume {self.name}, which an operator could have changed"
        )


class CheckDeploymentReply(Value):
    exposed_volumes: tuple[ExposedVolume, ...] | None = None
    """None for a user who isn't an admin."""


CHECK_DEPLOYMENT = declare_user_query("control.check_deployment", CheckDeploymentRequest, CheckDeploymentReply)
