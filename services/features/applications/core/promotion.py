"""Builds the specs with which one application runs the build of another. Specs are keyed by process type.

Invariant: only images, commands, and process types are copied, never a variable, a secret, a volume, or a port.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.attachments import list_attachments, without_attachments
from swarmbus.kit.model.networking.ingress import LABELS
from swarmbus.kit.model.previous_release.linked_paths import without_links
from swarmbus.kit.model.releases.verify_settings import VERIFY_LABEL_PREFIX
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import Replicated, ServiceSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.app_directories import is_covered
from swarmbus.kit.model.workloads.app_domains import without_domains
from swarmbus.kit.model.workloads.app_variables import without_app_variables
from swarmbus.kit.model.workloads.service_size import DECLARED_SIZE_LABEL

Processes = Mapping[str, ServiceSpec]


def promote_processes(build: Processes, current: Processes, app: str) -> dict[str, ServiceSpec]:
    """Return the processes of ``app`` with a build. Raises FailedPrecondition if that needs its source directory."""
    for name, spec in current.items():
        if name not in build and spec.endpoint.ports:
            raise _build_mismatch_error(app, f"the build lacks the process {name}, which publishes a port")
        if name in build and spec.task.driver != build[name].task.driver:
            raise _build_mismatch_error(app, f"its process {name} has another driver")
    return {x: with_build(current.get(x) or _add_process(x, build, current, app), spec) for x, spec in build.items()}


def list_missing_paths(build: Processes, promoted: Processes) -> list[str]:
    """Return the paths that only the build's own application stores on volumes."""
    found = (
        x
        for name, spec in promoted.items()
        for x in _list_stored_paths(build[name])
        if not is_covered(x, _list_stored_paths(spec))
    )
    return sorted(set(found))


def _list_stored_paths(spec: ServiceSpec) -> list[str]:
    mounts = without_links(spec.task).container.mounts
    return [each.target for each in mounts if each.type is not MountType.TMPFS and not each.read_only]


def with_build(spec: ServiceSpec, build: ServiceSpec) -> ServiceSpec:
    """Return a spec with the image and the command of another."""
    built = without_links(build.task).container
    container = replace(spec.task.container, image=built.image, command=built.command, args=built.args)
    placement = replace(spec.task.placement, platforms=build.task.placement.platforms)
    return replace_task(spec, container=container, placement=placement)


def _add_process(name: str, build: Processes, current: Processes, app: str) -> ServiceSpec:
    """Return a new process as a copy of the process that is configured like it in the build's application."""
    new = build[name]
    alike = next((x for x in current if x in build and _get_inputs(build[x]) == _get_inputs(new)), None)
    if alike is None or new.endpoint.ports:
        raise _build_mismatch_error(app, f"the new process {name} has its own ports, volumes, secrets, or variables")
    base, own = without_domains(current[alike]), (LABELS, VERIFY_LABEL_PREFIX, DECLARED_SIZE_LABEL)
    labels = {key: value for key, value in base.annotations.labels.items() if not key.startswith(own)}
    task = replace(
        base.task,
        container=replace(base.task.container, health_check=new.task.container.health_check),
        restart=new.task.restart,
        networks=tuple(replace(each, aliases=(name,) if each.aliases else ()) for each in base.task.networks),
    )
    return ServiceSpec(
        annotations=replace(base.annotations, name=f"{app}_{name}", labels=labels),
        task=task,
        mode=Replicated(replicas=min(1, new.mode.replicas)) if isinstance(new.mode, Replicated) else new.mode,
        update=new.update,
        rollback=new.rollback,
    )


def _get_inputs(spec: ServiceSpec) -> object:
    task = without_attachments(without_app_variables(without_domains(spec))).task
    own, networks = task.container, {each.target for each in task.networks}
    declared = [each.name for each in list_attachments(spec) if each.is_declared]
    return task.driver, set(own.env), own.mounts, own.secrets, own.configs, own.user, networks, declared


def _build_mismatch_error(app: str, reason: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"cannot promote to {app}: {reason}",
        hint=f"deploy this version from its directory, with `swarmctl deploy --name {app}`",
    )
