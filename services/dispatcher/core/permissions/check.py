"""Judges each write of an operator by the stored objects before and after it.

The check doesn't depend on the request's method, so rotations, rollbacks, and deployments have no rules of their own.

Invariants:

- A write to an object type that has no rule here is denied.
- An operator can't give a service host access, a system secret, or a claim of a protected service (``protection.py``).
- An operator can scale and restart a protected service, and control its update, but can't change a protected object.
  That exception doesn't apply to the parts of a data store, whose logs are protected too.
- An operator's change to a service records its volumes, which nodes then check too (``operator_volumes.py``).
- An operator can restore a setting that they could have kept (``dropped_grants.py``).
- Limiting a user to stacks only adds denials (``stack_isolation.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from typing import cast

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.label_permissions import LabeledObjectType
from swarmbus.dispatcher.core.base.object_lookup import find_service, find_task, find_version
from swarmbus.dispatcher.core.base.results import RequestResult, check_version
from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.permissions import dropped_grants
from swarmbus.dispatcher.core.permissions.exposed_volumes import list_unexposed_leftovers
from swarmbus.dispatcher.core.permissions.images import authorize_store_command, find_image_denial
from swarmbus.dispatcher.core.permissions.logins import with_stored_login
from swarmbus.dispatcher.core.permissions.operator_volumes import build_operator_record, build_restored_record
from swarmbus.dispatcher.core.permissions.protection import Protection, describe_protected_service
from swarmbus.dispatcher.core.permissions.reserved_labels import get_label_denial_reason, service_label_denial
from swarmbus.dispatcher.core.permissions.stack_isolation import StackIsolation
from swarmbus.dispatcher.core.permissions.users import find_named_user, find_user
from swarmbus.dispatcher.core.permissions.volume_owners import list_foreign_volumes
from swarmbus.kit.errors import InvalidArgument, NotFound, PermissionDenied, Problem, reject
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.control import CreateServiceRequest, RemoveServiceRequest, UpdateServiceRequest
from swarmbus.kit.messages.exec import ExecSource, Measure, OpenExec, is_store_command
from swarmbus.kit.messages.networks import CreateNetworkRequest
from swarmbus.kit.messages.secrets_configs import UpdateSecretRequest
from swarmbus.kit.model.ids import NetworkId, ServiceId
from swarmbus.kit.model.networking.network_rules import BRIDGE, OVERLAY
from swarmbus.kit.model.objects import (
    Config,
    LocalVolume,
    Network,
    Object,
    Secret,
    Service,
    SpecVersion,
    Task,
    get_stack_name,
)
from swarmbus.kit.model.objects_part import ObjectsPart, get_data_store_name, has_leader_label
from swarmbus.kit.model.ownership import get_owner_id
from swarmbus.kit.model.port_protections import keep_protections
from swarmbus.kit.model.previous_release.version_labels import lists_only_own_images, without_version_labels
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.security.admin_only import describe_host_access
from swarmbus.kit.model.security.app_sharing import format_share_command, list_unshared_apps
from swarmbus.kit.model.security.claims import Claims, MountedVolumes
from swarmbus.kit.model.security.grants import Grant
from swarmbus.kit.model.security.host_volumes import reports_host_volumes
from swarmbus.kit.model.security.stack_ownership import Owned
from swarmbus.kit.model.security.stored_logins import is_login_secret_name
from swarmbus.kit.model.security.system_secrets import find_label_purpose
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import Annotations, DriverConfig, NetworkSpec, Replicated, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL, check_stack_access, matches_any_stack
from swarmbus.kit.model.storage.local_volumes import (
    VolumeKey,
    build_local_volume_id,
    get_source_engine,
    get_volume_key,
)
from swarmbus.kit.model.validation.list_limits import list_limit_problems
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.build_tasks import is_build_task, is_untrusted_build
from swarmbus.kit.model.workloads.canary import can_abort_update
from swarmbus.kit.model.workloads.confinement import CONFINED
from swarmbus.kit.model.workloads.service_size import DECLARED_SIZE
from swarmbus.kit.model.workloads.stack_expiry import parse_expiry_record
from swarmbus.kit.model.workloads.system_tasks import StackImageStore, classify_system_task
from swarmbus.kit.state.state import StoreState, get_changed_object
from swarmbus.kit.state.tables import TABLE_OF, decode_object
from swarmbus.kit.state.transaction import Action, Op, build_write_op
from swarmbus.kit.state.view import get_task_spec

_NO_SPEC = ServiceSpec(annotations=Annotations())
_NETWORK_DRIVERS = (DriverConfig(), DriverConfig(name=BRIDGE), DriverConfig(name=OVERLAY))


class PermissionCheck:
    """Checks one request. ``user`` is None for an admin, who may do everything.

    To judge the specs of an earlier release, pass the ``grants`` that its user had, and the services that lose their
    privileges as ``demoted``.
    """

    def __init__(
        self, user: User | None, state: StoreState, *, grants: Sequence[Grant] = (), demoted: Container[str] = ()
    ) -> None:
        self._user = user
        self._state = state
        self._grants = grants
        self._demoted = demoted

    def complete[RequestT](self, request: RequestT) -> RequestT:
        """Return a request with the stored values that the user can't read, and so can't send back."""
        if self._user is None or not isinstance(request, CreateServiceRequest | UpdateServiceRequest):
            return request
        return cast("RequestT", with_stored_login(self._state, request))

    def evaluate(self, handler: Callable[[], RequestResult], request: object = None) -> RequestResult:
        """Return a handler's writes if the user may make them.

        A spec in ``request`` is also judged before the handler validates it, because validation errors describe the
        objects that the spec refers to.
        """
        if self._user is None:
            result = handler()
            self._check_not_build(request, result)
            return replace(
                result, ops=(*result.ops, *self._revoke_grants(request, result), *self._restore_record(request, result))
            )
        state, request = self._state, self.complete(request)
        if isinstance(request, CreateServiceRequest | UpdateServiceRequest) and request.spec is not None:
            stored = None
            if isinstance(request, UpdateServiceRequest):
                stored = find_service(state, request.service_id)
                check_version("service", stored, request.version)
            reject(list_limit_problems(request.spec, None if stored is None else stored.spec))
            self.check_change(stored, Service(id=ServiceId(""), spec=request.spec))
        elif isinstance(request, CreateNetworkRequest):
            self.check_change(None, Network(id=NetworkId(""), spec=request.spec))
        elif isinstance(request, UpdateSecretRequest):  # The handler's error would confirm a guess of the value.
            secret = find_version("secret", state.secrets, request.secret_id)
            self.check_change(secret, secret)
        result = handler()
        records: dict[str, Object] = {}
        grants: tuple[Op, ...] = ()
        for op in result.ops:
            if isinstance(result.obj, Service) and op.id == get_owner_id(result.obj.spec):
                continue  # An owner needs the same permission as its service.
            old = state.get(op.table, op.id)
            new = None if op.action is Action.REMOVE else decode_object(op.table, op.object)
            if old is None and isinstance(new, Secret | Config) and new.number > 1:
                old = state.get(op.table, state.find_id_by_name(op.table, new.name) or "")
            self.check_change(old, new)
            if isinstance(new, Service) and self._is_chosen_by_operator(old, new):
                records |= {each.id: each for each in build_operator_record(state, new)}
            if isinstance(old, Service) and isinstance(new, Service | None) and op.id == getattr(result.obj, "id", ""):
                grants = self._record_dropped_grant(old, new)
        self._check_not_build(request, result)
        ops = map(build_write_op, records.values())
        return replace(result, ops=(*result.ops, *ops, *grants))

    def _check_not_build(self, request: object, result: RequestResult) -> None:
        if isinstance(request, CreateServiceRequest | UpdateServiceRequest) and isinstance(result.obj, Service):
            for each in (self._state.services.get(result.obj.id, result.obj), result.obj):
                if is_build_task(each.spec.task) and has_leader_label(each.spec.annotations):
                    raise PermissionDenied(
                        f"service {each.name} is a build, which only the leader can create or change"
                    )

    def _restore_record(self, request: object, result: RequestResult) -> Iterator[Op]:
        is_written = result.ops and isinstance(request, CreateServiceRequest | UpdateServiceRequest)
        if is_written and isinstance(result.obj, Service):
            for each in build_restored_record(self._state, result.obj):
                yield build_write_op(each)

    def _revoke_grants(self, request: object, result: RequestResult) -> tuple[Op, ...]:
        """Return the writes with which an admin's request overrides the grants that operators have dropped."""
        service = result.obj
        if not result.ops or not isinstance(service, Service):
            return ()
        if isinstance(request, UpdateServiceRequest):
            old = self._state.services[service.id].spec
            if request.spec is None if old == service.spec else _is_scaled_or_restarted(old, service.spec):
                return ()
        elif not isinstance(request, CreateServiceRequest | RemoveServiceRequest):
            return ()
        return dropped_grants.revoke_service_grants(self._state, service.name)

    def _record_dropped_grant(self, old: Service, new: Service | None) -> tuple[Op, ...]:
        if get_owner_id(old.spec) or (new is not None and _is_scaled_or_restarted(old.spec, new.spec)):
            return ()
        denials = self._list_denials(old.spec, None if new is None else new.spec)
        if not denials or self._protection.get_reason("service", old.name):
            return ()
        # A rollback may update the service or create it again, and some denials occur in only one of these cases.
        grant = dropped_grants.build_grant(old.spec, (*denials, *self._list_denials(old.spec, None)))
        return dropped_grants.record_dropped_grant(self._state, grant)

    def find_grant(self, service: Service) -> Grant | None:
        """Return a service's spec if it has settings that the user can keep, but not add."""
        denials = self._list_denials(service.spec, None)
        return dropped_grants.build_grant(service.spec, denials) if denials else None

    def _list_denials(self, spec: ServiceSpec, before: ServiceSpec | None) -> list[Problem | str]:
        """Return the reasons that the user can't replace ``before`` with a spec, apart from the service's protection."""
        claims = Claims(spec)
        problems = () if self._scope is None else self._scope.find_problems(claims, Claims(before or _NO_SPEC))
        return [*dict.fromkeys(problems), *filter(None, self._judge_claims(claims, before))]

    def _is_restored(self, spec: ServiceSpec, before: ServiceSpec | None) -> bool:
        """Return whether a spec has only settings that the user can add, or could have kept from an earlier spec."""
        name, stack = spec.annotations.name, spec.annotations.labels.get(STACK_LABEL)
        grants = [
            each
            for each in (*self._grants, *dropped_grants.list_dropped_grants(self._state, name))
            if each.spec.annotations.name == name and each.spec.annotations.labels.get(STACK_LABEL) == stack
        ]
        denials = dropped_grants.hash_denials(self._list_denials(spec, before)) if grants else frozenset()
        return any(denials.issubset(each.excused) and not self._list_denials(spec, each.spec) for each in grants)

    def _is_chosen_by_operator(self, old: Object | None, new: Service) -> bool:
        """Return whether an allowed write can change what a service runs. For a protected service, it can't."""
        if isinstance(old, Service) and _is_scaled_or_restarted(old.spec, new.spec):
            return False
        return not self._protection.get_reason("service", new.name)

    def check_change(self, old: Object | None, new: Object | None) -> None:
        """Raise an error unless the user may create, update, or remove an object.

        For a new version of a secret or config, ``old`` is the version that it replaces.
        """
        if self._user is None:
            return
        _check_can_write(self._user)
        if self._scope is not None and isinstance(old, Owned | None) and isinstance(new, Owned | None):
            self._scope.check_change(old, new)
            if isinstance(new, Service):
                before = old.spec if isinstance(old, Service) else None
                problems = dict.fromkeys(self._scope.find_problems(Claims(new.spec), Claims(before or _NO_SPEC)))
                reject(() if problems and self._is_restored(new.spec, before) else problems)
        self._deny_first(self._user, self._judge_change(old, new), old or new)

    def check_app_change(self, app: str) -> None:
        """Raise PermissionDenied unless the user may change the record of an application."""
        if self._user is None:
            return
        _check_can_write(self._user)
        check_stack_access(app, self._user.stacks)
        for service in self._protection.services:
            if get_stack_name(service) == app and is_app_process(service.spec):
                reason = f"service {service.name} {self._protection.get_reason('service', service.name)}"
                self._deny_first(self._user, iter([f"cannot change the variables of {app}: {reason}"]), service)

    def authorize_exec(self, request: OpenExec) -> OpenExec:
        """Return the exec request to run. Anything but reading resource usage counts as a write to the service."""
        user, state = self._user, self._state
        if user is None:
            return request
        task = None
        with suppress(NotFound, InvalidArgument):  # Errors must not reveal which tasks other stacks have.
            task = find_task(state, request.task_id)
            request = OpenExec(task_id=task.id, act=request.act)
        version = None if task is None else get_task_spec(state, task)
        if not isinstance(request.act, Measure):
            _check_can_write(user)
        if is_store_command(request.act):
            act = authorize_store_command(user, request.act)
            if version is None or not isinstance(classify_system_task(version.task), StackImageStore):
                raise NotFound("the stack image store has no such task: try again")
            return OpenExec(task_id=request.task_id, act=act)
        if task is None:
            raise NotFound(f"task {request.task_id!r} not found")
        self._check_task_in_scope(task)
        if not isinstance(request.act, Measure):
            self._deny_first(user, self._judge_task_access(version), state.services.get(task.service_id))
        return request

    def can_read_log(self, service_id: ServiceId) -> bool:
        """Return False for a data store in whose tasks the user can't run commands, because its log quotes its data."""
        service = self._state.services.get(service_id)
        specs = self._state.get_spec_versions(service_id).values() if service is None else (service.spec,)
        if self._user and self._user.role is UserRole.VIEWER and any(has_leader_label(x.annotations) for x in specs):
            return False  # The log has the output of builds, which can print variables.
        if self._user is None or not any(get_data_store_name(each.annotations) for each in specs):
            return True
        if service is None or self._user.role is UserRole.VIEWER:
            return False
        return not self._protection.get_reason("service", service.name)

    @cached_property
    def _protection(self) -> Protection:
        return Protection(self._state, self._demoted)

    @cached_property
    def _scope(self) -> StackIsolation | None:
        return StackIsolation(self._user, self._state) if self._user is not None and self._user.stacks else None

    @cached_property
    def _unshared_apps(self) -> list[str]:
        return list_unshared_apps(self._state.services.values())

    def _deny_first(self, user: User, reasons: Iterator[str], subject: Object | None) -> None:
        if not (reason := next(filter(None, reasons), "")):
            return
        remedy = "ask an admin"
        if isinstance(subject, Service | Secret | Config) and not is_retained(subject.spec.annotations):
            stack = get_stack_name(subject)
            if stack in self._unshared_apps:
                remedy += f" to run {format_share_command(stack)}"
        raise PermissionDenied(f"{reason}: {user.name} is an operator, {remedy}")

    def _check_task_in_scope(self, task: Task) -> None:
        stacks, service = () if self._user is None else self._user.stacks, self._state.services.get(task.service_id)
        if stacks and (service is None or not matches_any_stack(get_stack_name(service), stacks)):
            raise NotFound(f"task {task.id!r} not found")

    # -- rules: each yields the reasons to deny a change

    def _judge_change(self, old: Object | None, new: Object | None) -> Iterator[str]:
        match changed := get_changed_object((old, new)):
            case Service() if isinstance(old, Service | None) and isinstance(new, Service | None):
                yield from self._judge_service((old or changed).name, old, new)
            case Secret() | Config() | Network():
                before = old if isinstance(old, Secret | Config | Network) else None
                yield from self._judge_labeled_object(before, changed, is_removed=new is None)
            case Task():
                self._check_task_in_scope(changed)
                version = get_task_spec(self._state, changed)
                if version and (
                    classify_system_task(version.task) is not None or has_leader_label(version.annotations)
                ):
                    yield f"service {version.annotations.name} is a system service"
                # Without this check, an operator who can't restart a protected service could still take it down by
                # removing its tasks.
                restarted = self._state.services.get(changed.service_id) if new is None else None
                if restarted:
                    yield from self._judge_service(restarted.name, restarted, restarted)
            case LocalVolume():
                yield from self._judge_local_volume(changed)
            case SpecVersion() if old is None:
                pass  # This is a copy of the spec of a service in the same transaction.
            case _:
                yield f"only admins can change a {TABLE_OF[type(changed)]}"

    def _judge_local_volume(self, volume: LocalVolume) -> Iterator[str]:
        name = volume.name
        if (scope := self._scope) and (not scope.is_own_name(name) or scope.is_mounted_by_other_stack(name)):
            raise scope.not_found_error("volume", name)
        if "_" not in name:
            yield f"volume {name} does not belong to a stack"
        if self._protection.volumes.may_include(name):
            yield _describe_protected_volume(name)
        if get_volume_key(volume.held) in self._protection.host_volumes:
            yield f"volume {name} is a host volume"
        yield from self._judge_leftovers(lambda key: key.name == name)
        yield from self._judge_owners(lambda key: key.name == name)

    def _judge_owners(self, is_reached: Callable[[VolumeKey], bool]) -> Iterator[str]:
        if self._scope is not None:
            for name in list_foreign_volumes(self._state, self._scope.user.stacks, is_reached):
                yield f"volume {name} may belong to another stack, until an admin deploys a service of yours that mounts it"

    def _judge_leftovers(self, is_reached: Callable[[VolumeKey], bool]) -> Iterator[str]:
        for key in filter(is_reached, list_unexposed_leftovers(self._state)):
            yield f"volume {key.name} has data that only admins can use, until an admin deploys a service that mounts it"

    def _judge_service(self, name: str, old: Service | None, new: Service | None) -> Iterator[str]:
        if old is not None and new is None and is_untrusted_build(old.spec.task):
            return  # Removing a stack also cancels its build.
        protection = self._protection
        if old is not None and (classify_system_task(old.spec) is not None or has_leader_label(old.spec.annotations)):
            # Scaling a backup job stops its backups, and each restart can prune an older backup.
            yield f"service {old.name} is a system service"
        reason = protection.get_reason("service", name)
        if reason and self._scope is not None and ("service", name.lower()) in self._scope.trusted_by_others:
            yield f"service {name} {reason}"  # Even scaling it could take another stack's site down.
        if reason and old is not None and (store := get_data_store_name(old.spec.annotations)):
            yield f"service {name} keeps the data of {store}, and {reason}"
        if old is not None and new is not None and _is_scaled_or_restarted(old.spec, new.spec):
            return
        if reason:
            if old is None or new is None:
                yield f"service {name} {reason}"
            # An abort may restore only a privileged spec, which an admin must have written.
            elif not _is_abort(old, new) or not (restored := protection.list_privileges(new.spec)):
                yield f"service {name} {reason}, so you can only scale and restart it"
            elif gained := {*restored} - {*protection.list_privileges(old.spec)}:
                yield f"aborting the update of service {name} would restore a version that {min(gained)}"
        elif new is not None:
            before, spec = None if old is None else old.spec, new.spec
            if old and lists_only_own_images(spec, old):
                spec = without_version_labels(spec)
            denial = next(filter(None, self._judge_claims(Claims(spec), before)), "")
            yield "" if denial and self._is_restored(spec, before) else denial

    def _judge_claims(self, claims: Claims, before: ServiceSpec | None) -> Iterator[str]:
        protection, granted = self._protection, Claims(before or _NO_SPEC)
        for found in protection.list_host_access(claims):
            can_confine = found == "driver process" and not is_app_process(claims.spec)
            remedy = f", unless it has isolation {CONFINED} and an overlay network" if can_confine else ""
            yield f"the service would have {describe_host_access(found, claims.spec)}, which exposes the node's keys{remedy}"
        yield service_label_denial(claims.spec, before)
        yield find_image_denial(claims.spec, before, self._state.services.values())
        yield from self._judge_references(claims, granted)
        yield from self._judge_volumes(claims)
        yield from self._judge_unreported_volumes(claims, granted)
        if claims.volumes:
            mounted = MountedVolumes([claims])
            yield from self._judge_leftovers(lambda key: mounted.may_include(key.name))
        if added := tuple(each for each in claims.volumes if each not in granted.volumes):
            task = replace(claims.spec.task, container=replace(claims.spec.task.container, mounts=added))
            reached = MountedVolumes([Claims(replace(claims.spec, task=task))])
            yield from self._judge_owners(lambda key: reached.may_include(key.name))
        for name, hosts in claims.certificate_orders.items():
            if granted.certificate_orders.get(name) != hosts and (reason := protection.get_reason("secret", name)):
                yield f"secret {name} {reason}"
        if claims.ports != granted.ports:
            for conflict in protection.routes.find_conflicts(claims.ports, granted.ports, allow_broader=True):
                yield f"{describe_protected_service(conflict.service)}, {conflict.reason}"
            yield protection.find_exclusive_overlap(each for each in claims.ports if each not in granted.ports)

    def _judge_references(self, claims: Claims, granted: Claims) -> Iterator[str]:
        protection = self._protection
        for reference in sorted(claims.references):
            name = reference.name
            if reference.kind == "secret" and (purpose := protection.get_secret_purpose(name)):
                yield f"secret {name} {purpose}"
            elif reference in granted.references:
                continue
            elif reference.kind == "secret" and not reference.option and name.lower() in protection.access_secrets:
                yield f"secret {name} controls the access to a service that only admins can change"
            elif reference.kind == "secret" and name.lower() in protection.exclusive_certificates:
                yield f"secret {name} is the dashboard's certificate"
            elif reference.kind == "network":
                network = self._state.networks.get(NetworkId(name))
                if network is not None and has_leader_label(network.spec.annotations):
                    yield f"network {network.name} belongs to system services"
            elif reference.option == "forward-auth":
                login = self._state.find_service_by_name(name)
                if login is not None and protection.find_privilege(login):
                    yield f"forward-auth would send requests to {describe_protected_service(name)}"

    def _judge_volumes(self, claims: Claims) -> Iterator[str]:
        for mount in claims.volumes:
            if self._protection.volumes.may_include(mount.source, mount.type):
                yield _describe_protected_volume(mount.source)

    def _judge_unreported_volumes(self, claims: Claims, granted: Claims) -> Iterator[str]:
        """Deny a new mount of an existing volume on a node that may not report or reject a host volume."""
        names = {each.source for each in claims.volumes} - {each.source for each in granted.volumes}
        nodes = (each for each in self._state.nodes.values() if names and not reports_host_volumes(each))
        for node in (each for each in nodes if each.backed_up_at is None):
            for name in sorted(names):
                key = VolumeKey(engine=get_source_engine(claims.spec.task, name), name=name)
                if build_local_volume_id(node.id, key) in self._state.local_volumes:
                    yield f"volume {name} is on node {node.name}, which must be upgraded or have fewer host volumes"

    def _judge_task_access(self, version: SpecVersion | None) -> Iterator[str]:
        """Judge the task's own spec, which can be older than its service's, and then the service."""
        if version is None:
            yield "the task's spec no longer exists"
            return
        spec = ServiceSpec(annotations=version.annotations, task=version.task)
        yield from (f"the task {privilege}" for privilege in self._protection.list_privileges(spec))
        if reason := self._protection.get_reason("service", spec.annotations.name):
            yield f"service {spec.annotations.name} {reason}"
        yield from self._judge_volumes(Claims(spec))

    def _judge_labeled_object(
        self, old: Secret | Config | Network | None, new: Secret | Config | Network, *, is_removed: bool
    ) -> Iterator[str]:
        """For a removal, ``new`` is the same as ``old``."""
        kind = TABLE_OF[type(new)].value
        if reason := self._protection.get_reason(kind, new.name):
            yield f"{kind} {new.name} {reason}"
        if isinstance(new, Secret):
            yield from _judge_secret(new, is_new=old is None)
        elif isinstance(new, Config):
            yield from self._judge_config(old if isinstance(old, Config) else None, new)
        elif old is not None and has_leader_label(old.spec.annotations):
            yield f"network {new.name} belongs to system services"
        elif new.spec.ingress:
            yield f"network {new.name} is the cluster's ingress network"
        elif not is_removed and not _is_plain_network(new.spec):
            yield "a network with a custom driver, options, or addresses can affect the host network"
        labels = {} if old is None else old.spec.annotations.labels
        yield get_label_denial_reason(LabeledObjectType(kind), new.spec.annotations, labels)

    def _judge_config(self, old: Config | None, new: Config) -> Iterator[str]:
        """Judge an expiry record, which affects a stack's services without being named in their specs."""
        expiry, known = parse_expiry_record(new), None if old is None else parse_expiry_record(old)
        if expiry is not None and (known is None or expiry.volumes != known.volumes or expiry.at < known.at):
            yield from self._judge_leftovers(expiry.includes_volume)
            yield from self._judge_owners(expiry.includes_volume)
        for service in self._protection.services:
            reason = f"service {service.name} {self._protection.get_reason('service', service.name)}"
            is_expiring = expiry is not None and expiry.includes(service.spec.annotations.labels)
            if expiry is not None and is_expiring and (known is None or expiry.at < known.at):
                yield f"cannot make {expiry.group or f'stack {expiry.stack}'} expire earlier: {reason}"


def authorize_exec_session(state: StoreState, addr: str, request: OpenExec) -> OpenExec:
    """Return the exec request to run for ``Caller.addr``. A feature's rule for its own tasks has precedence."""
    if request.source is not None:
        source = ExecSource.of(authorize_exec_session(state, addr, request.source.request))
        return replace(authorize_exec_session(state, addr, replace(request, source=None)), source=source)
    task, user = state.tasks.get(request.task_id), find_named_user(state, addr)
    version = None if task is None else get_task_spec(state, task)
    if version and any(part.authorize_task_access(version, request.act, user) for part in load_parts(RulesPart)):
        return request
    return PermissionCheck(find_user(state, addr), state).authorize_exec(request)


def _check_can_write(user: User) -> None:
    if user.role is UserRole.VIEWER:
        raise PermissionDenied(f"{user.name} has read-only access: ask an admin for the role {UserRole.OPERATOR}")


def _judge_secret(secret: Secret, *, is_new: bool) -> Iterator[str]:
    name, stack = secret.name, get_stack_name(secret)
    if is_login_secret_name(name):
        yield f"the name {name} is reserved for a registry login"
    if purpose := find_label_purpose(secret.spec.annotations.labels):
        yield f"secret {name} {purpose}"
    if secret.spec.driver != DriverConfig():
        yield f"the secret uses a driver that runs on the nodes ({secret.spec.driver.name})"
    if is_new and not (stack and name.startswith(f"{stack}_")):
        for part in load_parts(ObjectsPart):
            for prefix, use in part.reserved_secret_prefixes.items():
                if name.lower().startswith(prefix):
                    yield f"the name {name} is reserved for {use} (choose another name)"


def _is_plain_network(spec: NetworkSpec) -> bool:
    plain = NetworkSpec(annotations=spec.annotations, internal=spec.internal, attachable=spec.attachable)
    return spec.driver in _NETWORK_DRIVERS and replace(spec, driver=DriverConfig()) == plain


def _is_abort(old: Service, new: Service) -> bool:
    """Return whether a change returns a service to its stable version during an update."""
    target = old.previous_spec and keep_protections(old.previous_spec, old.spec)
    is_restored = new.spec == target and (new.spec_version == old.previous_spec_version or target != old.previous_spec)
    return is_restored and can_abort_update(old) and new.update_status is not None and not can_abort_update(new)


def _is_scaled_or_restarted(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether an update changes nothing but the size and the restart counter.

    Metrics must never count as size, because their commands run with the privileges of the service's tasks.
    """
    old, new = DECLARED_SIZE.write(old, None), DECLARED_SIZE.write(new, None)
    mode = old.mode if isinstance(old.mode, Replicated) and isinstance(new.mode, Replicated) else new.mode
    task = replace(new.task, force_update=old.task.force_update)
    return replace(new, mode=mode, autoscale=old.autoscale, task=task) == old


def _describe_protected_volume(name: str) -> str:
    return f"volume {name} is used by a service that only admins can change"
