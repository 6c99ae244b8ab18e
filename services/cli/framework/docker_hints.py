"""Hints for Docker, SwarmKit, and Heroku commands and flags that swarmctl doesn't have.

A test checks that every flag and subcommand of the installed Docker CLI either exists in swarmctl or is listed here.
"""

from __future__ import annotations

_ENV_HINT = "for an application's variables, use `swarmctl env set APP NAME=VALUE`, `env unset`, or `env ls`"
_JOIN_HINT = "to add a host to the cluster, run `swarmctl node add USER@HOST`"
NOUNS = {
    "addons": "`swarmctl deploy --setup` creates the databases that an application needs, and `swarmctl db ls` lists them",
    "apps": "try `swarmctl app ls` or `swarmctl app info`",
    "apps:destroy": "try `swarmctl app rm`",
    "config": _ENV_HINT,
    "domains": "try `swarmctl app domain add HOST` or `swarmctl app domain ls`",
    "maintenance": "try `swarmctl app maintenance on`",
    "pg": "try `swarmctl db ls` or `swarmctl db connect NAME`",
    "pipelines": "try `swarmctl app promote --to APP`",
    "ps:restart": "try `swarmctl app restart`",
    "ps:scale": "try `swarmctl app scale web=2`",
    "restart": "try `swarmctl app restart`, or `swarmctl service update --force SERVICE`",
    "releases": "try `swarmctl history APP`, or `swarmctl deploy --rollback`",
    "rollback": "try `swarmctl deploy --rollback` for an application, or `swarmctl stack rollback STACK`",
    "swarm": "use `swarmctl init` to create a cluster, `swarmctl node add` to add a host, and `swarmctl cluster` for settings",
    "container": "containers run as tasks: try `swarmctl task` or `swarmctl service ps`",
    "ps": "try `swarmctl app info`, `swarmctl service ps SERVICE`, or `swarmctl task ls`",
    "ls": "try `swarmctl service ls` or `swarmctl node ls`",
    "info": "try `swarmctl app info`, or `swarmctl cluster inspect` and `swarmctl node ls`",
    "inspect": "try `swarmctl service inspect SERVICE`; other object types also have `inspect`",
    "compose": "try `swarmctl stack deploy -c FILE STACK`",
    "join": _JOIN_HINT,
}
_NETWORK_CONNECT_HINT = (
    "use the node's container engine for standalone containers, or `swarmctl service update --network-add` for tasks"
)
VERBS = {
    "app config": _ENV_HINT,
    "app create": "run `swarmctl deploy` in the application's directory",
    "app logs": "try `swarmctl logs APP`",
    "app rm": "try `swarmctl stack rm APP`",
    "app rollback": "run `swarmctl deploy --rollback` in the application's directory",
    "config get": _ENV_HINT,
    "config set": _ENV_HINT,
    "config unset": _ENV_HINT,
    "cluster leave": "run `supervisor leave` to remove a node from the cluster",
    "cluster unlock": "run `supervisor unlock` on the manager's host",
    "network connect": _NETWORK_CONNECT_HINT,
    "network disconnect": _NETWORK_CONNECT_HINT,
    "network prune": "list networks with `swarmctl network ls`, and remove unused ones with `swarmctl network rm`",
    "volume prune": "remove volumes by name with `swarmctl volume rm`",
    "service delete": "try `swarmctl service rm SERVICE`",
    "service restart": "`swarmctl service update --force SERVICE` replaces all of its tasks",
    "service start": "run `swarmctl service scale SERVICE=1` to start a task",
    "service stop": "run `swarmctl service scale SERVICE=0` to stop its tasks without removing the service",
    "stack logs": "try `swarmctl logs SERVICE`; `swarmctl stack services STACK` lists the services",
    "stack up": "try `swarmctl stack deploy -c FILE STACK`",
    "swarm ca": "`swarmctl cluster inspect` shows the root CA's digest, and `swarmctl cluster rotate-ca` rotates it",
    "swarm init": "run `swarmctl init USER@HOST` to create a cluster, and `swarmctl cluster update` to configure it",
    "swarm join": _JOIN_HINT,
    "swarm join-token": "try `swarmctl cluster join-token worker`",
    "swarm leave": "run `supervisor leave` to remove a node from the cluster",
    "swarm unlock": "`supervisor unlock` unlocks a manager",
    "swarm unlock-key": "try `swarmctl cluster unlock-key`",
    "swarm update": "try `swarmctl cluster update`",
}
_FLAGS = {
    "run --rm": "a one-off task is always removed when its command exits",
    "--credential-spec": "it only applies to Windows",
    "--orchestrator": "there is only one orchestrator",
    "network create --config-only": "a network has the same configuration on every node; use --config-from to copy another network's settings",
    "network create --ipv4": "a network's subnets determine its address families",
    "network create --scope": "every network is available on all nodes of the cluster",
    "network inspect --verbose": "`swarmctl service ps` shows the tasks of a service with their nodes",
    "service logs --details": "log lines don't include log driver attributes",
}
_SWARMKIT_FLAGS = {
    "--add-capability": "--cap-add",
    "--add-config": "--config-add",
    "--add-secret": "--secret-add",
    "--args": "arguments after the image, or after --",
    "--bind": "--mount type=bind,source=…,target=…",
    "--command": "--entrypoint, or arguments after --",
    "--cpu-limit": "--limit-cpu",
    "--cpu-reservation": "--reserve-cpu",
    "--generic-resources": "--generic-resource",
    "--memory-limit": "--limit-memory",
    "--memory-reservation": "--reserve-memory",
    "--npipe": "--mount type=npipe,source=…,target=…",
    "--ports": "--publish",
    "--rm-capability": "--cap-drop",
    "--rm-config": "--config-rm",
    "--rm-secret": "--secret-rm",
    "--rollback-on-failure": "--rollback-failure-action",
    "--tmpfs": "--mount type=tmpfs,target=…",
    "--update-on-failure": "--update-failure-action",
    "--volume": "--mount type=volume,target=…",
}


def find_equivalent_flag(command: str, flag: str) -> str:
    """Return the equivalent of a SwarmKit CLI flag, or an empty string for any other flag."""
    return _SWARMKIT_FLAGS.get(flag, "") if command in {"service create", "service update"} else ""


def explain_unsupported_flag(command: str, flag: str) -> str:
    """Return the reason that a Docker flag is unsupported, or an empty string if Docker doesn't have the flag either."""
    return _FLAGS.get(f"{command} {flag}") or _FLAGS.get(flag, "")
