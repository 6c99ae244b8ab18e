"""Confines the native processes in an operator's deployment, and checks that the cluster can run them.

This is a convenience, so that the same directory deploys with any role. The gateway and the nodes enforce the rules.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from msgspec.structs import replace

from swarmbus.kit import errors
from swarmbus.kit.model.attachments import without_attachments
from swarmbus.kit.model.ids import NetworkId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.security.app_sharing import is_unconfined
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import Annotations, ContainerSpec, ServiceSpec, TaskSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import find_local_volume_mounts
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.confinement import (
    CONFINED,
    CONFINEMENT_REQUIREMENTS,
    find_confinement_problems,
    is_confined,
)
from swarmbus.kit.model.workloads.driver_fields import find_unsupported_fields
from swarmbus.kit.model.workloads.isolation import has_unset_isolation
from swarmbus.operations.admin_only import fetch_exposed_volumes
from swarmbus.operations.context import Context
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.networks import DEFAULT, attach_to_network, build_default_network


async def confine_native_processes(context: Context, file: StackFile, existing: Mapping[str, ServiceSpec]) -> StackFile:
    """Apply ``with_confinement`` for the current user. ``existing`` has the stack's current specs by name."""
    if all(each.task.driver != "process" for each in file.services):
        return file
    file = with_confinement(file, existing, is_operator=await context.is_operator())
    if not any(map(is_app_process, existing.values())):
        file = await _confine_for_exposed_volumes(context, file, existing)
    errors.reject(*find_confinement_conflicts(spec) for spec in file.services if is_confined(spec.task))
    return file


async def _confine_for_exposed_volumes(
    context: Context, file: StackFile, existing: Mapping[str, ServiceSpec]
) -> StackFile:
    """Confine a removed application again if operators have used its volumes, and if it can run that way."""
    confined = with_confinement(file, existing, is_operator=True)
    changed = [new for old, new in zip(file.services, confined.services, strict=True) if old != new]
    if any(any(find_confinement_conflicts(each)) for each in changed):
        return file
    for spec in filter(is_app_process, changed):
        # The leader can't check the real spec yet, because its image and its networks don't exist.
        mounts = tuple(x for x in find_local_volume_mounts(spec.task) if x.source.startswith(f"{file.name}_"))
        probe = ServiceSpec(
            annotations=Annotations(name=spec.annotations.name, labels={STACK_LABEL: file.name}),
            task=TaskSpec(driver="process", container=ContainerSpec(command=("true",), mounts=mounts)),
        )
        names = [each.name for each in await fetch_exposed_volumes(context, probe) if each.is_known]
        if names and not all(map(_describe_missing_support, await context.client.nodes.list())):
            context.output.print_to_stderr(
                f"{file.name} runs confined and is shared with its operators, because they had access to {names[0]}"
            )
            return confined
    return file


def find_confinement_conflicts(spec: ServiceSpec) -> Iterator[errors.Problem]:
    """Yield the settings that were valid when the file was parsed, but aren't for a confined process."""
    prefix, container = f"service {spec.annotations.name}: ", spec.task.container
    local = tuple(mount for mount in container.mounts if mount.type is not MountType.CLUSTER)
    for field in find_unsupported_fields(spec.task, replace(container, mounts=local)):
        yield errors.Problem(path=prefix + field, reason="is not supported", hint="remove it, or use a container")
    for problem in find_confinement_problems(spec.task):
        yield replace(problem, path=prefix + problem.path)


def with_confinement(file: StackFile, existing: Mapping[str, ServiceSpec], *, is_operator: bool) -> StackFile:
    """Return the stack with its native processes confined where the file leaves their isolation open.

    An existing service stays as confined as it is, for every user. An admin's deployment therefore doesn't lock out
    the stack's operators, and a new service in such a stack is confined too.
    """
    confines_new = is_operator or any(is_confined(each.task) for each in existing.values())
    default = next(
        (each for each in file.networks if each.key == DEFAULT), build_default_network(file.name, STACK_LABEL)
    )
    services, confined = [], set()
    for spec in file.services:
        name, task = spec.annotations.name, spec.task
        old = existing.get(name)
        wanted = confines_new if old is None or old.task.driver != task.driver else is_confined(old.task)
        if task.driver == "process" and (is_confined(task) or (wanted and has_unset_isolation(spec))):
            networks = task.networks or (attach_to_network(name.removeprefix(f"{file.name}_"), default),)
            task = replace(task, container=replace(task.container, isolation=CONFINED), networks=networks)
            confined.add(name)
        services.append(replace(spec, task=task))
    is_missing = default not in file.networks and any(
        use.target == default.name for spec in services for use in spec.task.networks
    )
    defined = (*file.networks, default) if is_missing else file.networks
    return replace(file, services=tuple(services), networks=defined, by_default=file.by_default - confined)


def confine_stored_spec(spec: ServiceSpec, default_network: NetworkId) -> ServiceSpec:
    """Return a native process's spec as ``with_confinement`` would have produced it.

    The result has no attachments, because a confined process reaches its databases at other addresses.
    """
    spec, stack = without_attachments(spec), spec.annotations.labels[STACK_LABEL]
    use = attach_to_network(spec.annotations.name.removeprefix(f"{stack}_"), build_default_network(stack, STACK_LABEL))
    networks = spec.task.networks or (replace(use, target=default_network),)
    container = replace(spec.task.container, isolation=CONFINED)
    return replace_task(spec, container=container, networks=networks)


async def keep_confinement(
    context: Context, stack: str, restored: Mapping[str, ServiceSpec], current: Mapping[str, ServiceSpec]
) -> dict[str, ServiceSpec]:
    """Return an earlier release's specs, confined if their services are now, so that operators keep their access."""
    confined = {name for name, spec in current.items() if is_confined(spec.task)}
    names = [x for x, spec in restored.items() if is_unconfined(spec) and (x in confined or x not in current)]
    if not confined or not names:
        return dict(restored)
    default = build_default_network(stack, STACK_LABEL).name
    network = next((x.id for x in await context.client.networks.list() if x.name == default), NetworkId(default))
    changed = {name: confine_stored_spec(restored[name], network) for name in names}
    errors.reject(*find_confinement_conflicts(spec) for spec in changed.values())
    return {**restored, **changed}


def check_nodes_can_confine(file: StackFile, nodes: Collection[Node]) -> None:
    """Raise FailedPrecondition if the stack has a confined process that no node can run."""
    names = [each.annotations.name for each in file.services if is_confined(each.task)]
    if not names or any(not _describe_missing_support(node) for node in nodes):
        return
    reasons = sorted(f"{node.name} {_describe_missing_support(node)}" for node in nodes)
    error = errors.FailedPrecondition(
        f"cannot deploy {', '.join(names)}: an operator's native process must be confined like a container (a sandbox, "
        f"its own user, and its own network namespace), and no node can do that: "
        f"{format_names(reasons, separator='; ')}"
    )
    error.add_note(f"{CONFINEMENT_REQUIREMENTS}; `supervisor doctor` on a node shows what it lacks")
    error.add_note("or deploy the application as a container, with a Dockerfile")
    raise error


def _describe_missing_support(node: Node) -> str:
    capabilities = CAPABILITIES.read(node)
    if NodeCapability.CONFINEMENT in capabilities:
        return ""
    if NodeCapability.OVERLAY not in capabilities:
        return "does not run as root or does not support overlay networks"
    return "has no working sandbox"
