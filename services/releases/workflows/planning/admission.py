"""Checks whether the cluster would accept a plan, so that a rejected deployment changes nothing."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from typing import cast

from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.kit import errors
from swarmbus.kit.messages.deployments import (
    CHECKED_OBJECTS_MAX,
    CheckDeploymentRequest,
    ExposedVolume,
    PayloadAction,
    PlannedConfig,
    PlannedSecret,
)
from swarmbus.kit.messages.quotas import CheckQuotasRequest, PlannedService
from swarmbus.kit.model.networking import port_policies
from swarmbus.kit.model.networking.ingress import get_tls_secret_names
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import Annotations, ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec
from swarmbus.kit.model.stacks import may_access_stack
from swarmbus.kit.model.storage.app_directories import is_directory_name
from swarmbus.kit.model.validation.planned_writes import name_rejected_object
from swarmbus.kit.model.validation.validate import validate_config_spec, validate_secret_spec
from swarmbus.kit.model.workloads.persistent_paths import build_mount
from swarmbus.operations.admin_only import estimate_exposed_volumes
from swarmbus.operations.local_volumes import list_local_volumes
from swarmbus.releases.workflows.planning.access import with_access
from swarmbus.releases.workflows.planning.domain_trust import check_new_domains
from swarmbus.releases.workflows.planning.order import (
    move_steps_early,
)
from swarmbus.releases.workflows.planning.plan import (
    DeploymentPlan,
)
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.networks import NOUN as NETWORK
from swarmbus.spec.stack.secrets_configs import StackSecretOrConfig, build_config_spec


async def admit_plan(
    client: Client,
    plan: DeploymentPlan,
    file: StackFile,
    expiry: PlannedConfig | None,
    *,
    is_confirmed: bool = False,
    chosen_domains: Collection[str] = (),
) -> DeploymentPlan:
    """Return the plan in an order that exceeds no quota, or raise the error that would reject one of its writes.

    ``expiry`` is the write of the config that records when the stack expires, if the stack has a TTL. With
    ``is_confirmed``, an operator's volume in an admin-only service is only a warning, and ports may lose protections.
    The result lists its access. ``chosen_domains`` are those that this user adds, as opposed to stored ones.
    """
    plan = await with_access(client, plan, file)
    plan = await _fit_to_quotas(client, plan, file, creates_expiry=expiry is not None and expiry.action == "create")
    request = _build_check_request(plan, file, expiry)
    backups = [each.name for each in plan.backups if each.verb != PlanAction.LEAVE]
    if request == CheckDeploymentRequest(stack=plan.stack) and not backups:
        return plan
    user = await client.whoami()
    # Skip the permission checks for a viewer, who can only display the plan for another user to deploy.
    if user.role is UserRole.VIEWER:
        return plan
    if backups and user.role is not UserRole.ADMIN:
        raise errors.PermissionDenied(
            f"x-backup would create or change {', '.join(backups)}: {user.name} is an operator; remove x-backup "
            "from the file, and ask an admin to run `swarmctl volume backup`"
        )
    await check_new_domains(client, plan, chosen_domains, is_admin=user.role is UserRole.ADMIN)
    exposed = (await client.services.check_deployment(replace(request, drops_protections=is_confirmed))).exposed_volumes
    checked = {each.name for each in request.services}
    if user.role is UserRole.ADMIN and (unchecked := tuple(_list_unchecked_volumes(plan, checked))):
        operators = (each for each in await client.users.list() if each.role is UserRole.OPERATOR)
        if any(may_access_stack(plan.stack, each.stacks) for each in operators):
            exposed = (*(exposed or ()), *unchecked)
    volumes = await _distrust_persistent_volumes(client, plan, exposed or ())
    warnings = _check_exposed_volumes(volumes, is_confirmed=is_confirmed)
    return replace(plan, remarks=tuple(dict.fromkeys((*plan.remarks, *warnings))))


def _list_unchecked_volumes(plan: DeploymentPlan, checked: set[str]) -> Iterator[ExposedVolume]:
    """Yield the volumes of the services that become admin-only, if the plan is too large for the leader's check."""
    for step in plan.steps:
        if step.name not in checked and step.spec:
            yield from estimate_exposed_volumes(step.spec, step.old)


async def _distrust_persistent_volumes(
    client: Client, plan: DeploymentPlan, volumes: tuple[ExposedVolume, ...]
) -> Iterable[ExposedVolume]:
    """Treat each existing volume for persistent paths as one that an operator has mounted.

    Their names are predictable, and a volume gets no record if its service is removed before its node reports it.
    """
    if not (unknown := {each.name for each in volumes if not each.is_known}):
        return volumes
    mounts = (*step.spec.task.container.mounts for step in plan.steps if step.spec)
    names = unknown & {build_mount(plan.stack, each.target).source for each in mounts}
    names.update(filter(is_directory_name, unknown))
    if names:
        names &= {each.name for each in await list_local_volumes(client)}
    return [replace(each, is_known=True) if each.name in names else each for each in volumes]


def _check_exposed_volumes(volumes: Iterable[ExposedVolume], *, is_confirmed: bool) -> list[str]:
    """Return a warning for each volume. Raises FailedPrecondition if one needs a confirmation."""
    warnings = {x.describe(): x.is_known for x in volumes}
    if any(warnings.values()) and not is_confirmed:
        error = errors.FailedPrecondition("; ".join(warnings))
        error.add_note("a file or a symbolic link on that volume could run code with the service's privileges")
        error.add_note("if you trust the volume's files, confirm that with --drop-settings")
        raise error
    return list(warnings)


def _list_changed_services(plan: DeploymentPlan, file: StackFile) -> tuple[PlannedService, ...]:
    provided = (
        PlannedService(name=x.annotations.name, spec=x) for x in file.provided_objects if isinstance(x, ServiceSpec)
    )
    return (*provided, *(PlannedService(name=x.name, spec=x.spec) for x in plan.steps if x.verb != PlanAction.LEAVE))


def _build_check_request(plan: DeploymentPlan, file: StackFile, expiry: PlannedConfig | None) -> CheckDeploymentRequest:
    """Return the plan's writes without their data, which is validated here. Raises InvalidArgument."""
    verbs = {(each.noun, each.name): each.verb for each in plan.payloads if each.verb not in {"leave", "remove"}}
    certificates = {*get_tls_secret_names(spec) for spec in file.services}
    secrets = [PlannedSecret(action="create", spec=x) for x in file.provided_objects if isinstance(x, SecretSpec)]
    configs = [] if expiry is None else [expiry]
    for payload in file.payloads:
        if (action := cast("PayloadAction | None", verbs.get((payload.noun, payload.name)))) is None:
            continue
        with name_rejected_object(payload.noun, payload.name):
            _validate_port_payload(payload, file)
            if payload.noun == "secret":
                secrets.append(PlannedSecret(action=action, spec=_validate_secret(payload, certificates)))
            else:
                errors.reject(validate_config_spec(config := build_config_spec(payload)))
                spec = ConfigSpec(annotations=config.annotations, templating=config.templating)
                configs.append(PlannedConfig(action=action, spec=spec))
    networks = [each.spec for each in file.networks if each.spec is not None and (NETWORK, each.name) in verbs]
    networks += (each for each in file.provided_objects if isinstance(each, NetworkSpec))
    # Check the services only if all new networks, secrets, and configs fit in the request, because a service can't be
    # checked without the objects that it uses.
    is_complete = max(len(networks), len(secrets), len(configs)) <= CHECKED_OBJECTS_MAX
    return CheckDeploymentRequest(
        stack=plan.stack,
        networks=tuple(networks[:CHECKED_OBJECTS_MAX]),
        secrets=tuple(secrets[:CHECKED_OBJECTS_MAX]),
        configs=tuple(configs[:CHECKED_OBJECTS_MAX]),
        services=_list_changed_services(plan, file)[:CHECKED_OBJECTS_MAX] if is_complete else (),
    )


def _validate_port_payload(payload: StackSecretOrConfig, file: StackFile) -> None:
    """Raise InvalidArgument if a port uses the data as an htpasswd file or error page, and gateways would reject it."""
    is_secret = payload.noun == "secret"
    get_names = port_policies.get_basic_auth_secret_names if is_secret else port_policies.get_error_page_config_names
    find_problem = port_policies.find_htpasswd_problem if is_secret else port_policies.find_error_page_problem
    if any(payload.name.lower() in get_names(spec) for spec in file.services) and (
        reason := find_problem(payload.data or b"")
    ):
        raise errors.InvalidArgument.at("data", reason, hint=port_policies.HTPASSWD_HINT.text if is_secret else "")


def _validate_secret(payload: StackSecretOrConfig, certificates: Iterable[str]) -> SecretSpec:
    """Return a secret's spec without its data. Raises InvalidArgument if the cluster would reject the data."""
    annotations, data = Annotations(name=payload.name, labels=payload.labels), payload.data or b""
    spec = SecretSpec(annotations=annotations, templating=payload.templating, driver=payload.driver)
    errors.reject(validate_secret_spec(replace(spec, data=data)))
    if payload.name.lower() in certificates and not payload.driver.name:
        from swarmbus.kit.model.security.certificates import find_certificate_problem  # noqa: PLC0415 - a slow import

        if reason := find_certificate_problem(data):
            hint = "put the chain and its key into one PEM file"
            raise errors.InvalidArgument.at("data", f"is not a certificate with its key: {reason}", hint=hint)
    return spec


async def _fit_to_quotas(
    client: Client, plan: DeploymentPlan, file: StackFile, *, creates_expiry: bool
) -> DeploymentPlan:
    """Order the plan's steps so that no quota is exceeded. Raises FailedPrecondition if that is impossible."""
    created = Counter(step.noun for step in plan.payloads if step.verb == "create")
    request = CheckQuotasRequest(
        stack=plan.stack,
        services=_list_changed_services(plan, file),
        new_secrets=created["secret"] + sum(isinstance(each, SecretSpec) for each in file.provided_objects),
        new_configs=created["config"] + creates_expiry,
        new_networks=created[NETWORK] + sum(isinstance(each, NetworkSpec) for each in file.provided_objects),
    )
    if request == CheckQuotasRequest(stack=plan.stack):
        return plan
    first = await client.quotas.check(request)
    plan = replace(plan, steps=move_steps_early(plan.steps, first))
    jobs = dict.fromkeys(need.service for step in plan.steps if step.name in first for need in step.after)
    if jobs and await client.quotas.check(replace(request, services=_list_changed_services(plan, file))):
        raise errors.FailedPrecondition(
            f"cannot deploy stack {plan.stack}: it fits its quota only after the change to {', '.join(first)}, which "
            f"must wait for {', '.join(jobs)}",
            hint=f"scale down or remove {', '.join(first)} first, or ask an admin to raise the quota",
        )
    return plan
