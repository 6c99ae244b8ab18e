"""Finds what has changed in a stack since its migration, and the ``docker`` commands that copy it back. Does no I/O.

Docker Swarm's secrets and configs are immutable, so a copy gets a new name. That name identifies the version that it
copies, so a later preview recognizes it.
"""

from __future__ import annotations

import math
import posixpath
import shlex
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from msgspec import Struct

from swarmbus.features.swarm_migration.core.cluster import Cluster
from swarmbus.features.swarm_migration.core.docker_objects import DockerSwarmState
from swarmbus.features.swarm_migration.core.spec_changes import (
    UPDATE_COMMAND,
    compare_images,
    compare_settings,
    compare_sizes,
)
from swarmbus.features.swarm_migration.core.standby import OldService
from swarmbus.features.swarm_migration.core.steps import Difference, Kind
from swarmbus.kit.model import specs
from swarmbus.kit.model.liveness import is_task_serving
from swarmbus.kit.model.objects import Config, Secret, Service, get_stack_name
from swarmbus.kit.model.stacks import MIGRATED_LABEL_PREFIX, STACK_LABEL
from swarmbus.kit.model.workloads.constraints import is_on_standby

_COPY_NAME_LENGTH_MAX: Final = 64


class _File(Struct, frozen=True):
    """A service's use of a secret or config."""

    kind: Kind
    name: str
    id: str
    target: specs.FileTarget

    @property
    def path(self) -> str:
        return posixpath.join("/run/secrets" if self.kind is Kind.SECRET else "/", self.target.name)

    @property
    def copy_name(self) -> str:
        suffix = f"-{self.id[-8:]}"
        return self.name[: _COPY_NAME_LENGTH_MAX - len(suffix)] + suffix


def list_changes(
    olds: Iterable[OldService], docker: DockerSwarmState, cluster: Cluster, payloads: Mapping[str, Secret | Config]
) -> list[Difference]:
    """Return the changes that a return would undo. ``payloads`` has this cluster's secrets and configs by ID."""
    pairs = [(old, cluster.services[old.name]) for old in olds if old.is_standby and old.name in cluster.services]
    changes = list(_compare_files(pairs, docker, cluster, payloads))
    for old, new in pairs:
        before = old.spec.convert(cluster.ids, docker.network_names)
        changes += compare_images(before, new.spec)
        changes += compare_settings(before, new.spec)
        if not is_on_standby(new.spec):
            changes += compare_sizes(before, new.spec)
    return changes


def _list_files(spec: specs.ServiceSpec) -> Iterator[_File]:
    yield from (_File(Kind.SECRET, x.secret_name, x.secret_id, x.target) for x in spec.task.container.secrets)
    yield from (
        _File(Kind.CONFIG, x.config_name, x.config_id, x.target) for x in spec.task.container.configs if x.target
    )


def _compare_files(
    pairs: Iterable[tuple[OldService, Service]],
    docker: DockerSwarmState,
    cluster: Cluster,
    payloads: Mapping[str, Secret | Config],
) -> Iterator[Difference]:
    commands: dict[tuple[Kind, str], list[str]] = {}
    copies = {(Kind.SECRET, each.name) for each in docker.secrets}
    copies |= {(Kind.CONFIG, each.name) for each in docker.configs}
    for old, new in pairs:
        before = {(each.kind, each.path): each for each in _list_files(old.convert())}
        for file in _list_files(new.spec):
            replaced = before.pop((file.kind, file.path), None)
            if replaced is not None and _has_same_data(replaced, file, old, docker, payloads.get(file.id)):
                continue
            own = commands.setdefault((file.kind, file.name), [])
            if (file.kind, file.copy_name) not in copies:
                copies.add((file.kind, file.copy_name))
                own.append(_format_copy_command(file, new, cluster))
            target = file.target
            added = (
                f"source={file.copy_name},target={target.name},uid={target.uid},gid={target.gid},mode=0{target.mode:o}"
            )
            removal = f" --{file.kind}-rm {replaced.name}" if replaced else ""
            own.append(f"{UPDATE_COMMAND}{removal} --{file.kind}-add {shlex.quote(added)} {old.name}")
        for file in before.values():
            text = f"service {old.name} no longer uses the {file.kind} {file.name}"
            yield Difference(text, (f"{UPDATE_COMMAND} --{file.kind}-rm {file.name} {old.name}",))
    for (kind, name), own in commands.items():
        yield Difference(f"{kind} {name} has changed since the migration, and Docker Swarm lacks its value", tuple(own))


def _has_same_data(
    before: _File, after: _File, old: OldService, docker: DockerSwarmState, current: Secret | Config | None
) -> bool:
    if before.name == after.copy_name:
        return True
    if isinstance(current, Config):
        return any(each.convert().data == current.spec.data for each in docker.configs if each.name == before.name)
    # Neither cluster reveals a secret, so its version stands for its value.
    if before.name in old.record.secrets:
        return old.record.secrets[before.name] == after.id
    return before.name == after.name and (current is None or current.number == 1)


def list_diverged_secrets(stack: str, cluster: Cluster, payloads: Iterable[Secret | Config]) -> set[str]:
    """Return the IDs of the secrets that may have changed since an earlier migration, and so differ in Docker Swarm.

    ``cluster`` is the state before this migration. A return deletes the record of the earlier one.
    """
    nodes, marker = cluster.view.nodes.values(), f"{MIGRATED_LABEL_PREFIX}{stack}"
    if not any(marker in each.spec.annotations.labels for each in nodes):
        return set()
    own = (each for each in cluster.services.values() if get_stack_name(each) == stack)
    migrated_at = min((each.meta.created_at for each in own), default=math.inf)
    secrets = (each for each in payloads if isinstance(each, Secret) and (Kind.SECRET, each.name) in cluster.ids)
    return {each.id for each in secrets if each.number > 1 or each.meta.created_at > migrated_at}


def _format_copy_command(file: _File, service: Service, cluster: Cluster) -> str:
    stack = get_stack_name(service)
    create = f"docker {file.kind} create --label {STACK_LABEL}={stack} {file.copy_name}"
    own = (
        each for each in cluster.tasks if each.service_id == service.id and each.spec_version == service.spec_version
    )
    running = sorted(x.slot or x.node_id or "" for x in own if is_task_serving(x))
    if not running:
        return f"{create} FILE"
    return f"swarmctl exec --user 0 {service.name}.{running[0]} cat {shlex.quote(file.path)} | {create} -"
