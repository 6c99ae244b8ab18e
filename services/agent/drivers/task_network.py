"""The network namespace that the node's overlay process provides for a task that runs without a container engine.

In this namespace, the task listens on its own address, on exactly the ports that the user specified. The ``process``
and ``oci`` drivers use this module.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from swarmbus.agent.core.task_bundle import TaskBundle
from swarmbus.agent.drivers.api import Rejected
from swarmbus.agent.drivers.docker.networks import is_overlay
from swarmbus.agent.taskd.launch import LAUNCH_FAILED, SHELL
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.host.system_commands import find_command_path

RESOLVER: Final = "/etc/resolv.conf"
_BIND_RESOLVER_SCRIPT: Final = f'"$0" --bind "$1" {RESOLVER} || exit {LAUNCH_FAILED}; shift; exec "$@"'
"""Shell script that bind-mounts the task's ``resolv.conf`` and then runs the command.

``ip netns exec`` does this too, but it also hides the cgroup files from which applications read their resource limits.
"""


class TaskNetworkNamespace(Value):
    """A task's network namespace and address."""

    namespace: str
    address: str
    """The address at which the task's ports are reachable, including from its own node."""

    @property
    def path(self) -> Path:
        return Path("/run/netns") / self.namespace

    @property
    def resolv_conf_path(self) -> Path:
        """The file that the task must see as ``/etc/resolv.conf``."""
        return Path("/etc/netns") / self.namespace / "resolv.conf"

    @property
    def command(self) -> tuple[str, ...]:
        """The arguments that prefix a command to run it in this namespace."""
        enter, unshare, mount = (find_command_path(program) for program in ("nsenter", "unshare", "mount"))
        if not (enter and unshare and mount):
            raise Rejected("networks: nsenter, unshare, and mount must all be installed on this node")
        own_mounts = (unshare, "--mount", "--propagation=slave", "--")
        return (
            enter,
            f"--net={self.path}",
            "--",
            *own_mounts,
            SHELL,
            "-c",
            _BIND_RESOLVER_SCRIPT,
            mount,
            str(self.resolv_conf_path),
        )


def get_task_network_namespace(bundle: TaskBundle) -> TaskNetworkNamespace | None:
    """Return a task's overlay network namespace, or None if the task uses the node's network."""
    if bundle.overlay is None or not bundle.overlay.namespace:
        return None
    addresses = [*each.addresses for each in bundle.attachments]
    # Prefer an IPv4 address, because the node has routes only to the tasks' IPv4 addresses.
    return TaskNetworkNamespace(
        namespace=bundle.overlay.namespace, address=min(addresses, key=lambda address: ":" in address)
    )


def find_unsupported_networks(bundle: TaskBundle) -> list[str]:
    """Return the networks that a task without an engine can't join, as field paths in its template."""
    return [
        f"networks.{each.network.name}"
        for each in bundle.attachments
        if not is_overlay(each) or get_task_network_namespace(bundle) is None
    ]
