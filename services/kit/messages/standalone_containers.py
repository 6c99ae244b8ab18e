"""Messages for attaching standalone containers, which aren't tasks, to cluster networks.

Call ``ADMIT`` before the engine creates such a container. The reply arrives when the node is ready for it.
"""

from __future__ import annotations

from swarmbus.kit.messages.method import NODES, Empty, Owner, declare_leader_call, declare_node_report
from swarmbus.kit.model.ids import NetworkId, TaskId
from swarmbus.kit.model.specs import NetworkAttachmentConfig
from swarmbus.kit.model.value import Value

ADMIT_TIMEOUT_S = 40.0
"""The timeout for ``ADMIT``. It is long enough for the node to start its overlay process, which starts on first use."""


class AttachContainer(Value):
    """Attach a container that is about to be created on this node to networks. Each network must be attachable."""

    networks: tuple[NetworkAttachmentConfig, ...]
    """The networks, by name or ID."""
    request_id: str = ""
    name: str = ""
    """The container's name, if the user set one."""
    image: str = ""
    hostname: str = ""
    name_servers: tuple[str, ...] = ()
    """The DNS servers for names outside the cluster."""
    dns_search: tuple[str, ...] = ()
    dns_options: tuple[str, ...] = ()


class ContainerAttachment(Value):
    """A standalone container's attachment to one network."""

    network_id: NetworkId
    addresses: tuple[str, ...]
    """One address per IP version."""
    name_server: str = ""
    """The network's DNS server, or empty if the engine provides DNS."""


class AttachContainerReply(Value):
    """Confirms that the networks exist in the node's container engine.

    The container's addresses are reserved until the container is removed.
    """

    task_id: TaskId
    places: tuple[ContainerAttachment, ...]
    """The attachments, in request order."""
    warnings: tuple[str, ...] = ()
    """Warnings to show to the user."""


class DetachContainer(Value):
    """Detach a standalone container on this node. This succeeds if it is already detached."""

    task_id: TaskId


ADMIT = declare_leader_call(
    "guest.admit", AttachContainer, AttachContainerReply, Owner.DISPATCHER, NODES, timeout_s=ADMIT_TIMEOUT_S
)
DISMISS = declare_node_report("guest.dismiss", DetachContainer, Empty)
