"""Decides who may start a build, and what anyone may do with its task. Does no I/O.

The driver option of a build counts as host access, so the core already denies operators every other use of it.
"""

from __future__ import annotations

from typing import Final

from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.dispatcher.core.permissions.protection import Protection, list_operator_scopes
from swarmbus.features.applications.cluster_builds.build_spec import list_builds, read_claim
from swarmbus.features.applications.cluster_builds.dockerfile.permission import check_dockerfiles_allowed
from swarmbus.features.applications.cluster_builds.jobs import BUILD
from swarmbus.features.applications.cluster_builds.messages import EXPORT_COMMAND, BuildKind, BuildNeeds
from swarmbus.kit.errors import InvalidArgument, PermissionDenied
from swarmbus.kit.messages.exec import Act, Measure, RunCommand
from swarmbus.kit.model import specs
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Secret, Service, SpecVersion, get_spec_stack, get_stack_name
from swarmbus.kit.model.security.stack_ownership import build_not_found_problem, format_stacks
from swarmbus.kit.model.security.users import User, UserRole, decode_user
from swarmbus.kit.model.stacks import STACK_LABEL, may_access_stack
from swarmbus.kit.model.syntax.image_names import is_stack_name
from swarmbus.kit.model.syntax.value_parsing import format_size
from swarmbus.kit.model.workloads.constraints import parse_constraints
from swarmbus.kit.state.state import StoreState

REQUESTED_MEMORY_MIN: Final = 128 << 20
ITEMS_MAX: Final = 64
_ALLOWED_ACTS: Final = tuple(RunCommand(argv=each, input=True) for each in (BUILD.command, EXPORT_COMMAND))


def authorize_build(state: StoreState, user: User | None, needs: BuildNeeds) -> None:
    """Raise an error unless the user may start the build. ``user`` is None for an admin."""
    _validate(needs)
    if needs.kind is BuildKind.DOCKERFILE and (user is None or _may_build(user, needs.stack)):
        check_dockerfiles_allowed(state, needs.stack)
    if user is None:
        return
    if not _may_build(user, needs.stack):
        scope = "has read-only access" if user.role is UserRole.VIEWER else f"is limited to {format_stacks(user)}"
        raise PermissionDenied(f"cannot build for stack {needs.stack}: {user.name} {scope}")
    if needs.is_trusted:
        raise PermissionDenied(f"cannot build an unconfined application: {user.name} is an operator, ask an admin")


def _may_build(user: User, stack: str) -> bool:
    return user.role.covers(UserRole.OPERATOR) and may_access_stack(stack, user.stacks)


def _validate(needs: BuildNeeds) -> None:
    if not is_stack_name(needs.stack):
        raise InvalidArgument.at("stack", "is not a valid stack name", needs.stack)
    if needs.memory and needs.memory < REQUESTED_MEMORY_MIN:
        raise InvalidArgument.at("--build-memory", f"must be at least {format_size(REQUESTED_MEMORY_MIN)}")
    if max(map(len, (needs.secrets, needs.constraints, needs.architectures))) > ITEMS_MAX:
        raise InvalidArgument(f"a build can have at most {ITEMS_MAX} secrets, constraints, or architectures")
    try:
        parse_constraints(needs.constraints)
    except ValueError as error:
        raise InvalidArgument.at("placement.constraints", f"must be valid: {error}") from None


def resolve_secrets(state: StoreState, user: User | None, needs: BuildNeeds) -> tuple[specs.SecretReference, ...]:
    """Return the secrets of a build, if the user could mount them in a service of the stack."""
    references, check = [], PermissionCheck(user, state)
    for name in dict.fromkeys(needs.secrets):
        secret = state.find_secret_by_name(f"{needs.stack}_{name}")
        if secret is None or get_stack_name(secret) not in {needs.stack, ""}:
            secret = state.find_secret_by_name(name)
        # Another stack's secret gets the same error as a missing one.
        missing = InvalidArgument.of((build_not_found_problem("--build-secret", "secret", name, needs.stack),))
        if secret is None:
            raise missing
        if needs.is_trusted:
            _check_only_admins_write(state, secret)
        target = specs.FileTarget(name=name)
        references.append(specs.SecretReference(secret_id=secret.id, secret_name=secret.name, target=target))
        spec = specs.ServiceSpec(
            annotations=specs.Annotations(name=f"{needs.stack}_build-", labels={STACK_LABEL: needs.stack}),
            task=specs.TaskSpec(driver="docker", container=specs.ContainerSpec(secrets=(references[-1],))),
        )
        service = Service(id=ServiceId(""), spec=spec)
        try:
            check.check_change(None, service)
        except InvalidArgument:
            raise missing from None
        if not needs.is_trusted and user is None:
            _check_operators_may_mount(state, service, name)
    return tuple(references)


def _check_operators_may_mount(state: StoreState, service: Service, secret: str) -> None:
    """Reject an admin's secret that a stack's operators could read through the build's variables or its cache."""
    for user in filter(None, map(decode_user, state.resources.values())):
        try:
            if user.role is UserRole.OPERATOR and _may_build(user, get_stack_name(service)):
                PermissionCheck(user, state).check_change(None, service)
        except InvalidArgument, PermissionDenied:
            reason = f"must be a secret that operator {user.name} can use, because they can change the build"
            hint = "use a secret of the stack, or deploy with --build local and set the variable in your shell"
            raise InvalidArgument.at("--build-secret", reason, secret, hint) from None


def _check_only_admins_write(state: StoreState, secret: Secret) -> None:
    """Reject a secret that operators can change. Its value can select the packages of an admin's application."""
    if not any(may_access_stack(get_stack_name(secret), each) for each in list_operator_scopes(state)):
        return
    # A build also protects its secrets, but only while it runs.
    if not Protection(state, {each.name for each, _ in list_builds(state)}).get_reason("secret", secret.name):
        reason = "must not be a secret that operators can change, because only admins can change the application"
        hint = "use a secret outside their stacks, or deploy with --build local and set the variable in your shell"
        raise InvalidArgument.at("--build-secret", reason, secret.name, hint)


def authorize_task_access(version: SpecVersion, act: Act, user: User | None) -> bool:
    """Let only the user who started a build run its fixed commands, and only while that user could start it again."""
    claim = read_claim(version.annotations)
    if claim is None or isinstance(act, Measure):
        return False
    is_allowed = act in _ALLOWED_ACTS and claim.owner == ("" if user is None else user.name)
    if user is not None and user.role is not UserRole.ADMIN:
        if not _may_build(user, get_spec_stack(version)):
            return False  # The core denies the access without revealing the task.
        is_allowed = is_allowed and not claim.is_trusted
    if not is_allowed:
        raise PermissionDenied(f"service {version.annotations.name} is a build, which runs only its own program")
    return True
