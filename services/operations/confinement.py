"""Confines new applications and operators' native processes, and checks that the cluster can run them.

This only chooses a default. The leader and the nodes enforce what operators may deploy.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.kit import errors
from swarmbus.kit.model.attachments import without_attachments
from swarmbus.kit.model.ids import NetworkId
from swarmbus.kit.model.networking.network_drivers import choose_stack_network_driver
from swarmbus.kit.model.objects import Node, get_stack_name
from swarmbus.kit.model.security.app_sharing import is_unconfined, names_loopback_server
from swarmbus.kit.model.security.host_access import task_host_access
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    Mount,
    ServiceSpec,
    TaskSpec,
    get_argv,
    is_global,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import Availability, MountType, PublishMode
from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily
from swarmbus.kit.model.text import format_names, parse_assignments
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.confinement import (
    CONFINED,
    CONFINEMENT_REQUIREMENTS,
    find_confinement_problems,
    is_confined,
)
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.kit.model.workloads.driver_fields import find_unsupported_fields
from swarmbus.kit.model.workloads.isolation import has_unset_isolation
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.operations.admin_only import describe_operator_access, fetch_exposed_volumes
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_local_volumes
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.networks import DEFAULT, attach_to_network, build_default_network

_LOOPBACK_ARGUMENT: Final = compile_lazily(r"(?:-b|--bind|--host)[ =](?:127\.0\.0\.1|localhost)")


async def confine_native_processes(context: Context, file: StackFile, existing: Mapping[str, ServiceSpec]) -> StackFile:
    """Choose the isolation of native processes for the current user. ``existing`` has the current specs by name."""
    natives = [each for each in file.services if each.task.driver == "process"]
    if not natives:
        return file
    current = [each for each in existing.values() if each.task.driver == "process" and not classify_system_task(each)]
    is_app = any(_is_uploaded(each, file) for each in natives)
    if is_app and not any(map(is_unconfined, current)) and await context.is_admin():
        file = await _confine_admins_app(context, file, current)
    else:
        file = with_confinement(file, existing, is_operator=await context.is_operator())
    errors.reject(*find_confinement_conflicts(spec) for spec in file.services if is_confined(spec.task))
    return file


async def _confine_admins_app(context: Context, file: StackFile, current: Sequence[ServiceSpec]) -> StackFile:
    """Confine a new or confined application unless it needs its host. ``current`` has its deployed native processes.

    Its processes are confined together, because they share their image, their volumes, and their network.
    """
    confined, nodes = with_confinement(file, {}, is_operator=True), await context.client.nodes.list()
    changed = [new for old, new in zip(file.services, confined.services, strict=True) if old != new]
    has_operators = await describe_operator_access(context, file.name)
    if current and has_operators:  # Only an explicit isolation takes an application from its operators.
        return confined
    others = (each for each in await context.client.services.list() if get_stack_name(each) != file.name)
    published = {str(port.published_port) for each in others if each.endpoint for port in each.endpoint.ports}
    stored = await fetch_app(context.client, file.name)
    untrusted = stored.by_operators
    variables = {name: value for name, value in stored.environment.items() if name not in untrusted}
    known = {*_find_host_needs(each, {}, published) for each in current}
    reasons = [need for each in changed for need in _find_host_needs(each, variables, published) if need not in known]
    if not current:
        if not choose_stack_network_driver(nodes) or not all(_can_confine(each, nodes) for each in changed):
            return with_confinement(file, {}, is_operator=False)
        # Such a process is on the host's network, where the application reaches it through loopback.
        natives = (each for each in confined.services if each.task.driver == "process")
        reasons += (
            f"{each.annotations.name} uses the host's network"
            for each in natives
            if not is_confined(each.task) or (each in changed and not _is_uploaded(each, file))
        )
        if any(x.key == DEFAULT and x.spec and (x.spec.internal or not x.any_driver) for x in file.networks):
            reasons.append("its default network is internal or a bridge")
        if has_operators and await _has_admins_objects(context, confined):
            reasons.append("its stack's operators would gain access to data or settings that only admins have")
    if not reasons:
        return confined
    remarks = dict.fromkeys((*file.remarks, f"{file.name} is not confined, because {reasons[0]}"))
    return replace(with_confinement(file, {}, is_operator=False), remarks=tuple(remarks))


def _is_uploaded(spec: ServiceSpec, file: StackFile) -> bool:
    return is_app_process(spec) or spec.annotations.name in file.builds


def _can_confine(spec: ServiceSpec, nodes: Collection[Node]) -> bool:
    """Return whether a confined service would find a node, or all of its nodes if it is global."""
    constraints = parse_constraints(spec.task.placement.constraints)
    active = (each for each in nodes if each.spec.availability is Availability.ACTIVE)
    able = {not _describe_missing_support(each) for each in active if satisfies_all_constraints(each, constraints)}
    return able == {True} if is_global(spec) else True in able


def _find_host_needs(spec: ServiceSpec, variables: Mapping[str, str], published: Container[str]) -> Iterator[str]:
    """Yield the settings of a confined spec that work only with the host's files or network."""
    name, container = spec.annotations.name, spec.task.container
    yield from (f"{each.path} needs the host" for each in find_confinement_conflicts(spec))
    if any(each.publish_mode is PublishMode.HOST for each in spec.endpoint.ports):
        yield f"{name} has a port in host mode"
    argv = get_argv(container)
    visible = ("/bin/", "/usr/", *(each.target for each in container.mounts))
    for path in (container.dir, *argv[:1]):
        if path.startswith("/") and not path.startswith(visible):
            yield f"{name} uses {path}"
    has_alias = any("127.0.0.1" in each or "host-gateway" in each for each in container.hosts)
    if has_alias or _LOOPBACK_ARGUMENT.search(" ".join(argv)):
        yield f"{name} uses the node's loopback address"
    for variable, value in {**parse_assignments(container.env), **variables}.items():
        if names_loopback_server(variable, value, published):
            yield f"{variable} names a server on the node's loopback address"


async def _has_admins_objects(context: Context, file: StackFile) -> bool:
    """Return whether an operator who runs commands in a stack's processes could reach more than that stack."""
    if any(task_host_access(each.task) for each in file.services):
        return True
    is_external = any(each.data is None for each in file.payloads) or any(each.external for each in file.volumes)
    names = (each.name for objects in (file.payloads, file.volumes, file.networks) for each in objects)
    if is_external or not all(each.startswith(f"{file.name}_") for each in names):
        return True
    # A removed admin-only application can have left its volumes. The leader can't check the real specs yet, because
    # their images and networks don't exist.
    for name in {
        each.name for each in await list_local_volumes(context.client) if each.name.startswith(f"{file.name}_")
    }:
        mount = Mount(type=MountType.VOLUME, source=name, target="/data")
        probe = ServiceSpec(
            annotations=Annotations(name=file.services[0].annotations.name, labels={STACK_LABEL: file.name}),
            task=TaskSpec(driver="process", container=ContainerSpec(command=("true",), mounts=(mount,))),
        )
        if not all(each.is_known for each in await fetch_exposed_volumes(context, probe)):
            return True
    return False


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
