"""Finds what a recovery can't bring back, because cluster backups don't include it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from swarmbus.dispatcher.core.health.app_files import find_app_file_issues
from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.local_volumes.affinity import (
    find_tasks_using_volume,
    is_pinning_enabled,
)
from swarmbus.features.recovery.messages import BackupGap
from swarmbus.features.volume_backups.core.status import format_volume_reference
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.restored_services import belongs_to_command
from swarmbus.kit.model.specs import Mount, is_global
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.status.remedy import Placeholder, Remedy, get_remedy, suggest, swarmctl
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key, is_stored_on_node
from swarmbus.kit.model.syntax.image_names import get_store_key, split_image, without_digest
from swarmbus.kit.model.workloads.stack_expiry import parse_expiry_record
from swarmbus.kit.model.workloads.standalone_containers import is_standalone
from swarmbus.kit.model.workloads.system_tasks import find_system_volume, is_system_service, is_system_volume
from swarmbus.kit.state.view import StoreView, get_node_name

_HOST_PATHS: Final = ("/dev/", "/proc/", "/sys/", "/run/", "/var/run/", "/etc/localtime/", "/etc/timezone/")
"""Every host has these paths, and they have no data of a user."""
_REMOVABLE_DISKS: Final = "/run/media/"


def list_gaps(view: StoreView) -> Iterator[BackupGap]:
    services = sorted(view.services.values(), key=lambda each: each.name)
    for service in services:
        if is_standalone(service.spec.task):
            text = f"standalone container {service.name} is not recovered, because Docker manages it"
            remedy = suggest(
                "run it as a service, with ", swarmctl("stack deploy -c", Placeholder("FILE"), Placeholder("STACK"))
            )
            yield build_gap("container", service.name, text, remedy)
        elif not (is_system_service(service.spec) or belongs_to_command(service)):
            yield from filter(None, (_find_mount_gap(service, each) for each in service.spec.task.container.mounts))
            yield from _find_image_gap(service)
    yield from _find_unpinned_volumes(view)
    for volume in sorted(view.volumes.values(), key=lambda each: each.name):
        text = f"the data of cluster volume {volume.name} is not backed up, because its driver stores it"
        remedy = suggest(
            "use the snapshots of the storage system that ", swarmctl("volume inspect", volume.name), " shows"
        )
        yield build_gap("cluster-volume", volume.name, text, remedy)
    for secret in sorted(view.secrets.values(), key=lambda each: each.name):
        if secret.spec.driver.name and secret.superseded_by is None:
            text = f"the value of secret {secret.name} is not backed up, because its driver supplies it"
            remedy = suggest("back up the secret store that ", swarmctl("secret inspect", secret.name), " shows")
            yield build_gap("secret", secret.name, text, remedy)


def list_file_gaps(context: IssueContext) -> Iterator[BackupGap]:
    """Yield the files that applications have written outside their volumes. Only the nodes' reports have them."""
    for service in sorted(context.view.services.values(), key=lambda each: each.name):
        for issue in find_app_file_issues(context, service):
            if "kept-files:" not in issue.id:  # Those are in the application's volume.
                yield build_gap("files", service.name, f"not backed up: {issue.text}", get_remedy(issue))


def build_gap(kind: str, name: str, problem: str, remedy: Remedy) -> BackupGap:
    return BackupGap(kind=kind, name=name, problem=problem, **remedy.fields)


def _find_mount_gap(service: Service, mount: Mount) -> BackupGap | None:
    if mount.type is MountType.BIND:
        if f"{mount.source}/".startswith(_HOST_PATHS) and not mount.source.startswith(_REMOVABLE_DISKS):
            return None
        kind, name, subject = "host-directory", mount.source, f"host path {mount.source}"
    elif mount.type is MountType.VOLUME and not mount.source:
        kind, name, subject = "anonymous-volume", mount.target, f"the anonymous volume at {mount.target}"
    elif mount.type is MountType.VOLUME and not is_stored_on_node(mount.volume_driver, mount.volume_driver_options):
        kind, name, subject = "network-volume", mount.source, f"network volume {mount.source}"
    else:
        return None
    source = service.name if is_global(service.spec) else f"{service.name}.1"
    copy = swarmctl("cp", f"{source}:{mount.target}", Placeholder("DIRECTORY"))
    remedy = suggest("save the files with ", copy, ". To include them, move them to a named volume or a config")
    return build_gap(kind, name, f"{subject} of service {service.name} is not backed up", remedy)


def _find_image_gap(service: Service) -> Iterator[BackupGap]:
    image = service.spec.task.container.image
    if not image or get_store_key(image):
        return
    name, stack = without_digest(image), get_stack_name(service)
    outcome = "pulls it from its registry" if split_image(image)[2] else "needs a registry that has it"
    push = swarmctl("image push", *(("--stack", stack) if stack else ()), name)
    text = f"image {name} of service {service.name} is not backed up, so a recovery {outcome}"
    yield build_gap(
        "image", name, text, suggest("run ", push, " where Docker has it, and deploy the name that it prints")
    )


def _find_unpinned_volumes(view: StoreView) -> Iterator[BackupGap]:
    """Yield the volumes with copies that aren't pinned. Next to a pinned copy, only those that are in use count."""
    system = {find_system_volume(each.spec) for each in view.services.values()}
    expiries = list(filter(None, map(parse_expiry_record, view.configs.values())))
    nodes: dict[VolumeKey, list[str]] = {}
    for volume in view.local_volumes.values():
        key = get_volume_key(volume.held)
        is_temporary = is_system_volume(volume, system) or any(each.includes_volume(key) for each in expiries)
        if is_temporary or volume.missing or volume.moved_to or volume.kept:
            continue
        if view.find_pinned_volume(key) is None or any(find_tasks_using_volume(view, volume.node_id, key)):
            nodes.setdefault(key, []).append(get_node_name(view, volume.node_id))
    for key, names in sorted(nodes.items()):
        name = format_volume_reference(view, key)
        if (pinned := view.find_pinned_volume(key)) is not None:
            text = f"volume {name} is backed up only from {get_node_name(view, pinned.node_id)}, but other copies are in use"
            yield build_gap(
                "volume", name, text, suggest("to see which services use them, run ", swarmctl("volume ls"))
            )
            continue
        pin = swarmctl("volume pin", name, names[0] if len(names) == 1 else Placeholder("NODE"))
        first = () if is_pinning_enabled(view) else (swarmctl("cluster update --pin-volumes always"), " and ")
        text = f"volume {name} is not backed up, because it is not pinned to a node"
        yield build_gap("volume", name, text, suggest("run ", *first, pin))
