"""User-defined object types. An extension defines a kind, and resources are objects of that kind."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.value import Value

DIRECTORIES_KIND: Final = "swarmbus-directories"
OPERATOR_VOLUMES_KIND: Final = "swarmbus-operator-volumes"
VOLUME_OWNERS_KIND: Final = "swarmbus-volume-owners"
GRANTS_KIND: Final = "swarmbus-dropped-grants"
STARTED_VERSIONS_KIND: Final = "swarmbus-started-versions"
LEASES_KIND: Final = "swarmbus-leases"
SIGN_INS_KIND: Final = "swarmbus-sign-ins"
HOSTNAMES_KIND: Final = "swarmbus-reserved-hostnames"
OPERATIONS_KIND: Final = "swarmbus-operations"
APPS_KIND: Final = "swarmbus-apps"
RESTORED_HOSTS_KIND: Final = "swarmbus-restored-hosts"
RELEASED_PORTS_KIND: Final = "swarmbus-released-ports"
RELEASE_KIND: Final = "swarmbus-release"
BUILD_KIND: Final = "swarmbus-build-record"
LEADER_KINDS: Final = frozenset(
    {
        DIRECTORIES_KIND,
        OPERATOR_VOLUMES_KIND,
        VOLUME_OWNERS_KIND,
        GRANTS_KIND,
        STARTED_VERSIONS_KIND,
        RELEASED_PORTS_KIND,
        LEASES_KIND,
        SIGN_INS_KIND,
        HOSTNAMES_KIND,
        OPERATIONS_KIND,
        RESTORED_HOSTS_KIND,
    }
)
"""The kinds of the resources that the leader writes automatically, and that can outlast what a user created."""


class ExtensionSpec(Value):
    """Defines a resource kind. Resources use the extension's name as their ``kind``."""

    annotations: Annotations
    description: str = ""


class ResourceSpec(Value):
    """An object of a user-defined kind, with a payload of at most 1,023,999 bytes.

    Only labels and payload are mutable.
    """

    annotations: Annotations
    kind: str
    """The name of the extension that defines this resource's kind."""
    payload: bytes = b""
    """Data for the users of this kind. It is opaque to the cluster."""


def get_record_key(resource_id: str) -> str:
    """Return the key of one of the leader's records, whose ID has the form ``KIND:KEY``."""
    return resource_id.partition(":")[2]
