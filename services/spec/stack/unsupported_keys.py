"""Compose keys that swarmbus recognizes but doesn't support, with the reasons. Other keys are reported as unknown.

Most are rejected. The keys in ``IGNORED_KEYS`` only cause a warning, because they are common in single-host Compose files
and a service works without them.
"""

from __future__ import annotations

from collections.abc import Mapping

from swarmbus.spec.stack.stack_part import list_service_providers, list_volume_extensions

_NAMESPACES = "the driver determines a task's namespaces"
_KERNEL_CPU = "limit CPU with deploy.resources.limits.cpus"
_PULL_POLICY_REASON = "each deployment resolves image names once (--resolve-image), and nodes pull missing images"
LINKS = "services on the same network reach each other by name"

TOP: Mapping[str, str] = {
    "models": "swarmbus doesn't run models",
}
SERVICE: Mapping[str, str] = {
    "annotations": "use labels",
    "blkio_config": "no driver can enforce it",
    "cgroup": _NAMESPACES,
    "cgroup_parent": "each task has its own cgroup",
    "cpu_count": _KERNEL_CPU,
    "cpu_percent": _KERNEL_CPU,
    "cpu_period": _KERNEL_CPU,
    "cpu_quota": _KERNEL_CPU,
    "cpu_rt_period": _KERNEL_CPU,
    "cpu_rt_runtime": _KERNEL_CPU,
    "cpu_shares": "reserve CPU with deploy.resources.reservations.cpus",
    "cpuset": "tasks are not pinned to CPUs",
    "credential_spec": "it applies only to Windows",
    "device_cgroup_rules": "list the devices under devices",
    "domainname": "put the fully qualified name in hostname",
    "external_links": f"{LINKS}: add the network under networks",
    "ipc": _NAMESPACES,
    "mac_address": "the engine chooses the MAC address",
    "models": "swarmbus doesn't run models",
    "oom_kill_disable": "use oom_score_adj to make a task less likely to be killed",
    "pid": _NAMESPACES,
    "post_start": "there are no lifecycle hooks; do this in the task's command",
    "pre_stop": "there are no lifecycle hooks; handle stop_signal in the task",
    "provider": "swarmbus runs services itself",
    "runtime": "a node's engine has one runtime",
    "storage_opt": "configure it in the engine",
    "use_api_socket": "to let a task manage the cluster, bind-mount the socket",
    "userns_mode": _NAMESPACES,
    "uts": _NAMESPACES,
    "volumes_from": "mount a named volume in both services",
}
IGNORED_KEYS: Mapping[str, str] = {
    "attach": "a cluster has no terminal to attach to",
    "container_name": "each task has a unique name; connect to it by service name",
    "develop": "a cluster runs built images and doesn't watch source files",
    "pull_policy": _PULL_POLICY_REASON,
    "pull_refresh_after": _PULL_POLICY_REASON,
    "expose": "other services can reach all ports; use ports for external access",
}
EXTENSION_KEYS: Mapping[str, str] = {
    "x-driver": "a service",
    "x-secret-variables": "a service",
    "x-verify": "a service",
    "x-schedule": "deploy",
    "x-rebalance": "deploy",
    "x-autoscale": "deploy",
    "x-metrics": "deploy",
    "x-canary": "deploy.update_config",
    "x-strategy": "deploy.placement",
    "x-affinity": "deploy.placement",
    "x-anti-affinity": "deploy.placement",
    "x-priority": "deploy.placement",
    "x-ingress": "a port in the long syntax",
    "x-pin": "a top-level volume, or the bind key of a mount",
    "x-packages": "the build key of a service with x-driver: process",
    "x-command": "the build key of a service with x-driver: process",
    "x-include": "the build key of a service with x-driver: process",
}
"""The core's extension keys, each with the section of a stack file in which it is valid.

A misplaced key is an error, because it would otherwise be ignored silently.
"""


def list_extension_keys() -> Mapping[str, str]:
    """Return ``EXTENSION_KEYS`` together with the keys of the features."""
    return {
        **EXTENSION_KEYS,
        **{each.key: "a service" for each in list_service_providers()},
        **{each.key: "a top-level volume" for each in list_volume_extensions()},
    }
