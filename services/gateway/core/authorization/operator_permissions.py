"""Limits users with the operator role to containers and confined processes that are isolated from their node, so that
they can't gain admin privileges.

Running a command on a node, mounting a host directory, or accessing an admin's task would expose the cluster's keys. A
service with more host access than an isolated container is therefore admin-only. So is a service that uses a system
secret, which is a secret that swarmbus itself uses.

An operator can scale and restart an admin-only service, but can't update it, exec into it, remove it, or write data
that it reads.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from swarmbus.gateway.core.authorization.image_permissions import find_image_denial
from swarmbus.gateway.core.authorization.reserved_labels import (
    LabeledObjectType,
    get_label_denial_reason,
    parse_stack_expiry,
    service_label_denial,
)
from swarmbus.kit.errors import Conflict, NotFound, PermissionDenied, reject
from swarmbus.kit.messages.control import UpdateServiceRequest
from swarmbus.kit.messages.exec import Act, Measure
from swarmbus.kit.messages.quotas import CheckQuotasRequest
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.networking.ingress import (
    WILDCARD,
    effective_port,
    get_acme_hosts_by_secret,
    get_routed_hostnames,
    is_port_shareable,
    port_limit_problems,
)
from swarmbus.kit.model.networking.network_rules import BRIDGE, OVERLAY
from swarmbus.kit.model.networking.port_policies import (
    get_error_page_config_names,
    get_login_service_names,
    get_port_secret_names,
)
from swarmbus.kit.model.objects import Config, Network, Secret, Service
from swarmbus.kit.model.security.host_access import find_host_access_settings, service_host_access, task_host_access
from swarmbus.kit.model.security.system_secrets import BUILT_IN, SystemSecrets
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    DriverConfig,
    Mount,
    NetworkSpec,
    Replicated,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.status.alerts import ADDRESS_OF, address_secret_name
from swarmbus.kit.model.workloads.app_variables import is_app_process, parse_record_revision
from swarmbus.kit.model.workloads.confinement import CONFINED
from swarmbus.kit.model.workloads.stack_expiry import expires_with_stack, parse_expiry_record
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.transaction_checks import is_being_updated

_TEMPLATE = "{{"
PLANNED_SPECS_MAX = 200
"""The maximum number of services in a deployment plan that are checked in advance.

Every service is checked again when it is written.
"""


def check_task_access(user: User, act: Act, task: TaskSpec | None, system: SystemSecrets = BUILT_IN) -> None:
    """Reject an operation inside a task if the user's role doesn't allow it. Any user may read resource usage."""
    if isinstance(act, Measure):
        return
    if user.role is UserRole.VIEWER:
        raise PermissionDenied(f"{user.name} has read-only access: ask an admin for the role {UserRole.OPERATOR}")
    found = "its spec no longer exists" if task is None else task_host_access(task)
    if found:
        raise _admin_required_error(user, f"the task has host access ({found})")
    if task is not None and (secret := _find_system_secret(task, system)):
        raise _admin_required_error(user, f"the task uses the system secret {secret}")


def check_service_creation(
    user: User, spec: ServiceSpec, services: Sequence[Service], system: SystemSecrets = BUILT_IN
) -> None:
    """Reject a new service that only an admin may create."""
    _check_spec(user, spec, None, services, system)


def _check_spec(
    user: User, spec: ServiceSpec, old: ServiceSpec | None, services: Sequence[Service], system: SystemSecrets
) -> None:
    """Reject a spec that has host access, or that uses resources of swarmbus or of an admin-only service."""
    reject(port_limit_problems(spec))
    found = task_host_access(spec.task)
    if found:
        remedy = f", unless it has isolation {CONFINED} and an overlay network" if found == "driver process" else ""
        raise _admin_required_error(
            user, f"the service would have host access ({found}), which exposes the node's keys{remedy}"
        )
    if denial := service_label_denial(spec, old) or find_image_denial(spec, old, services):
        raise _admin_required_error(user, denial)
    # Checking the listed secrets by name is enough. Variables and templates can read only those secrets, and the leader
    # rejects a reference whose name doesn't match its ID.
    for name in sorted({each.secret_name for each in spec.task.container.secrets} | get_port_secret_names(spec)):
        _check_not_system_secret(user, name, system)
    admin_services = [each for each in services if _get_admin_only_reason(each, system)]
    _check_login_services(user, spec, old, admin_services, system)
    protected = [(each, guarded) for each in admin_services for guarded in _list_protected_specs(each, system)]
    mounts = [mount for _, guarded in protected for mount in guarded.task.container.mounts]
    shared = next((mount.source for mount in spec.task.container.mounts if _may_share_volume(mount, mounts)), None)
    if shared is not None:
        raise _admin_required_error(
            user, f"volume {shared} is used by a service that has host access or a system secret"
        )
    # Treat an ACME certificate as a write to its secret, because the cluster renews it with privileges that the
    # operator lacks.
    for secret in get_acme_hosts_by_secret(spec):
        check_secret_or_config_rotation(user, secret, services, system)
    theirs = {name: each for each, guarded in protected for name in _served_hosts(guarded)}
    known = frozenset() if old is None else _served_hosts(old)
    for port, host in sorted(_served_hosts(spec)):
        other = theirs.get((port, host))
        # Also look for an admin's wildcard host that covers this name, because a new exact name would take traffic from
        # that wildcard.
        if other is None and (port, host) not in known:
            other = theirs.get((port, WILDCARD + host.partition(".")[2]))
        if other is not None:
            reason = _get_admin_only_reason(other, system)
            raise _admin_required_error(
                user, f"service {other.name}, which {reason}, already serves {host} on port {port}"
            )


def _check_login_services(
    user: User, spec: ServiceSpec, old: ServiceSpec | None, admin_services: Sequence[Service], system: SystemSecrets
) -> None:
    """Reject a service that would authorize an admin-only service's requests, or send its own to such a service."""
    added = get_login_service_names(spec) - (set() if old is None else get_login_service_names(old))
    for service in admin_services:
        logins = (get_login_service_names(each) for each in _list_protected_specs(service, system))
        if any(spec.annotations.name.lower() in names for names in logins):
            relation = f"this service authorizes the requests of service {service.name}"
        elif service.name.lower() in added:
            relation = f"forward-auth would send requests to service {service.name}"
        else:
            continue
        raise _admin_required_error(user, f"{relation}, which {_get_admin_only_reason(service, system)}")


def check_service_update(
    user: User, request: UpdateServiceRequest, services: Sequence[Service], system: SystemSecrets = BUILT_IN
) -> None:
    """Check an update or a rollback. An operator may only scale and restart an admin-only service.

    Scaling includes the autoscaling settings, and pausing, promoting, or aborting an update. Each part of a request is
    checked, regardless of which part the leader applies.
    """
    before = _find_service(request.service_id, services)
    check_version_unchanged("service", before, request.version)
    check_not_system_service(user, before.spec.task, before.name)
    changed = None if request.spec is None or _is_scaled_or_restarted(before.spec, request.spec) else request.spec
    if (changed is not None or request.rollback) and (reason := _get_admin_only_reason(before, system)):
        raise _admin_required_error(user, f"service {before.name} {reason}, so you can only scale and restart it")
    if changed is not None:
        _check_spec(user, changed, before.spec, services, system)
    restored = before.previous_spec if request.rollback or request.abort else None
    # An abort may restore a spec that only an admin can have written. Any other spec could give the operator control of
    # the service, so it must pass the operator's own checks.
    if restored is not None and not _is_privileged(restored, system):
        _check_spec(user, restored, before.spec, services, system)
    elif restored is not None and (
        gained := _list_privileges(restored, system) - _list_privileges(before.spec, system)
    ):
        raise _admin_required_error(
            user, f"aborting the update of service {before.name} would restore its {min(gained)}"
        )


def get_planned_service_specs(user: User, plan: CheckQuotasRequest) -> list[ServiceSpec]:
    """Return the service specs in a deployment plan to check in advance.

    Only an operator's plan is checked. An admin needs no check, and a viewer's plan would be deployed by another user.
    """
    if user.role is not UserRole.OPERATOR:
        return []
    return [each.spec for each in plan.services[:PLANNED_SPECS_MAX] if each.spec is not None]


def check_deployment_plan(
    user: User, plan: CheckQuotasRequest, services: Sequence[Service], system: SystemSecrets
) -> None:
    """Reject a planned deployment in advance if a reserved label or a system secret would make it fail partway."""
    stored = {each.name: each.spec for each in services}
    for spec in get_planned_service_specs(user, plan):
        old = stored.get(spec.annotations.name)
        if task_host_access(spec.task) or (old is not None and _is_scaled_or_restarted(old, spec)):
            # Skip this service. Scaling is always allowed, and a separate check rejects a service with host access.
            continue
        if denial := service_label_denial(spec, old):
            raise _admin_required_error(user, f"service {spec.annotations.name}: {denial}")
        for reference in spec.task.container.secrets:
            _check_not_system_secret(user, reference.secret_name, system)


def check_service_removal(
    user: User, service_id: ServiceId, services: Sequence[Service], system: SystemSecrets = BUILT_IN
) -> None:
    """Reject the removal of an admin-only service, because its resources would become available to any operator."""
    before = _find_service(service_id, services)
    if reason := _get_admin_only_reason(before, system):
        raise _admin_required_error(user, f"service {before.name} {reason}")


def check_not_system_service(user: User, task: TaskSpec, name: str) -> None:
    """Reject any change to a system service, such as a backup job.

    Scaling such a service stops its backups, and each restart can prune an older backup.
    """
    if classify_system_task(task) is not None:
        raise _admin_required_error(user, f"service {name} is a system service")


def check_version_unchanged(noun: str, stored: Service | Secret | Config, version: int) -> None:
    """Reject an update unless it is based on the version that the permission check inspected.

    If the object changes after this check, the leader rejects the update.
    """
    if stored.meta.version != version:
        raise Conflict(f"{noun} {stored.name} was modified concurrently: try again")


def is_read_by(service: Service, name: str) -> bool:
    """Return whether a service uses the named secret or config, in its container or in a port's options."""
    return _is_read_by_spec(service.spec, name)


def _is_read_by_spec(spec: ServiceSpec, name: str) -> bool:
    container = spec.task.container
    read = {each.secret_name for each in container.secrets} | {each.config_name for each in container.configs}
    read |= get_port_secret_names(spec) | get_error_page_config_names(spec)
    return name.lower() in {each.lower() for each in read}


def check_secret_or_config_rotation(
    user: User, name: str, services: Iterable[Service], system: SystemSecrets = BUILT_IN
) -> None:
    """Reject new contents for the named secret or config if an admin-only service uses it."""
    for service in services:
        is_read = any(_is_read_by_spec(spec, name) for spec in _list_protected_specs(service, system))
        if is_read and (reason := _get_admin_only_reason(service, system)):
            raise _admin_required_error(user, f"{name} is read by service {service.name}, which {reason}")


def check_secret_write(user: User, spec: SecretSpec, system: SystemSecrets = BUILT_IN) -> None:
    """Reject any write to a system secret, or to a secret that a driver fetches with the driver's own permissions."""
    _check_not_system_secret(user, spec.annotations.name, system)
    if ADDRESS_OF in spec.annotations.labels:
        raise _admin_required_error(user, f"secret {spec.annotations.name} contains the destination of an alert")
    if spec.driver != DriverConfig():
        raise _admin_required_error(user, f"the secret uses a driver that runs on the nodes ({spec.driver.name})")


def check_new_secret(user: User, spec: SecretSpec, services: Iterable[Service], system: SystemSecrets) -> None:
    """Reject a new secret whose name swarmbus uses or reserves."""
    name, stack = spec.annotations.name, spec.annotations.labels.get(STACK_LABEL, "")
    check_secret_write(user, spec, system)
    check_reserved_labels(user, LabeledObjectType.SECRET, spec.annotations, {})
    if name.lower().startswith(address_secret_name("")) and not (stack and name.startswith(f"{stack}_")):
        raise _admin_required_error(
            user, f"the name {name} is reserved for the address of an alert (choose another name)"
        )
    # Check the services too, because a certificate that is still being ordered has no secret yet.
    for service in services:
        if any(name.lower() in get_port_secret_names(each) for each in _list_protected_specs(service, system)):
            check_secret_or_config_rotation(user, name, (service,), system)


def check_reserved_labels(user: User, target: LabeledObjectType, new: Annotations, old: Mapping[str, str]) -> None:
    """Reject a change of reserved labels."""
    if denial := get_label_denial_reason(target, new, old):
        raise _admin_required_error(user, denial)


def check_stack_expiry(
    user: User, new: Annotations, old: Config | None, services: Iterable[Service], system: SystemSecrets
) -> None:
    """Reject a stack expiry record that makes an admin-only service expire earlier, because expiry removes the service."""
    expiry, known = parse_stack_expiry(new), None if old is None else parse_expiry_record(old)
    if expiry is None or (known is not None and known.at <= expiry.at):
        return
    for service in services:
        if expires_with_stack(service.spec.annotations.labels, expiry.stack) and (
            reason := _get_admin_only_reason(service, system)
        ):
            raise _admin_required_error(
                user, f"cannot make stack {expiry.stack} expire earlier: service {service.name} {reason}"
            )


def check_variables_record(user: User, config: Annotations, services: Iterable[Service], system: SystemSecrets) -> None:
    """Reject any write to an application's variables record if one of its processes is admin-only."""
    app = config.labels.get(STACK_LABEL)
    for service in services if parse_record_revision(config) else ():
        is_reader = service.spec.annotations.labels.get(STACK_LABEL) == app and is_app_process(service.spec)
        if is_reader and (reason := _get_admin_only_reason(service, system)):
            raise _admin_required_error(user, f"cannot change the variables of {app}: service {service.name} {reason}")


def check_network(user: User, spec: NetworkSpec) -> None:
    """Reject a network that could take over the nodes' addresses or devices."""
    plain = NetworkSpec(annotations=spec.annotations, internal=spec.internal, attachable=spec.attachable)
    if spec.driver not in {DriverConfig(), DriverConfig(name=BRIDGE), DriverConfig(name=OVERLAY)} or (
        replace(spec, driver=DriverConfig()) != plain
    ):
        raise _admin_required_error(
            user, "a network with a custom driver, options, or addresses can affect the host network"
        )
    check_reserved_labels(user, LabeledObjectType.NETWORK, spec.annotations, {})


def check_network_removal(user: User, network: Network) -> None:
    """Reject the removal of the ingress network."""
    if network.spec.ingress:
        raise _admin_required_error(user, f"network {network.name} is the cluster's ingress network")


def _find_service(service_id: ServiceId, services: Iterable[Service]) -> Service:
    found = next((each for each in services if each.id == service_id), None)
    if found is None:
        raise NotFound(f"service with ID {service_id} not found")
    return found


def _check_not_system_secret(user: User, name: str, system: SystemSecrets) -> None:
    if purpose := system.get(name.lower()):
        raise _admin_required_error(user, f"secret {name} {purpose}")


def _find_system_secret(task: TaskSpec, system: SystemSecrets) -> str:
    return next((each.secret_name for each in task.container.secrets if each.secret_name.lower() in system), "")


def _get_admin_only_reason(service: Service, system: SystemSecrets) -> str:
    """Return the reason that a service is admin-only, or an empty string if it isn't.

    The previous spec is checked too, because a rollback would restore it.
    """
    if found := service_host_access(service):
        return f"has host access ({found})"
    for spec in (service.spec, service.previous_spec):
        if spec is not None and (secret := _find_system_secret(spec.task, system)):
            return f"uses the system secret {secret}"
    return ""


def _is_privileged(spec: ServiceSpec, system: SystemSecrets) -> bool:
    return bool(task_host_access(spec.task) or _find_system_secret(spec.task, system))


def _list_privileges(spec: ServiceSpec, system: SystemSecrets) -> set[str]:
    privileges = {f"host access ({setting})" for setting in find_host_access_settings(spec.task)}
    secret = _find_system_secret(spec.task, system)
    return privileges | {f"use of the system secret {secret}"} if secret else privileges


def _list_protected_specs(service: Service, system: SystemSecrets) -> tuple[ServiceSpec, ...]:
    """Return the specs of an admin-only service whose volumes, hostnames, secrets, and configs operators can't use.

    During an update, that includes a privileged previous spec. Its tasks can still be running, and an operator can
    restore it by aborting the update.
    """
    previous = service.previous_spec
    if previous is not None and is_being_updated(service) and _is_privileged(previous, system):
        return service.spec, previous
    return (service.spec,)


def _is_scaled_or_restarted(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether an update changes nothing but the size and the restart counter.

    Metrics must never count as size, because their commands run with the privileges of the service's tasks.
    """
    mode = old.mode if isinstance(old.mode, Replicated) and isinstance(new.mode, Replicated) else new.mode
    task = replace(new.task, force_update=old.task.force_update)
    return replace(new, mode=mode, autoscale=old.autoscale, task=task) == old


def _may_share_volume(mount: Mount, theirs: Iterable[Mount]) -> bool:
    """Return whether a mount could refer to the same volume as a mount in ``theirs``.

    Any two mounts of cluster volumes are assumed to conflict.
    """
    if mount.type is MountType.TMPFS or not mount.source:
        return False
    if mount.type is MountType.CLUSTER:
        return any(each.type is MountType.CLUSTER for each in theirs)
    return any(
        each.type is MountType.VOLUME and may_expand_to(each.source, mount.source) for each in theirs if each.source
    )


def may_expand_to(source: str, name: str) -> bool:
    """Return whether a mount source, which may be a template, could expand to this name."""
    prefix, template, _ = source.partition(_TEMPLATE)
    return name.startswith(prefix) if template else source == name


def _served_hosts(spec: ServiceSpec) -> frozenset[tuple[int, str]]:
    """Return the (port, hostname) pairs that a service serves.

    Another service with a route for a path on the same port and hostname could intercept this service's traffic.
    """
    ports = [effective_port(port, spec.annotations.labels) for port in spec.endpoint.ports]
    return frozenset(
        (port.published_port, name)
        for port in ports
        if port.published_port and is_port_shareable(port)
        for name in get_routed_hostnames(port.ingress)
    )


def _admin_required_error(user: User, why: str) -> PermissionDenied:
    return PermissionDenied(f"{why}: {user.name} is an operator, ask an admin")
