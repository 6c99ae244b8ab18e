"""Decides which databases are attached to which of a stack's services, and builds those services' specs.

The leader checks a write against the permissions of the user who deploys. An attachment request may come from another
user, so one that an admin didn't store must give its author nothing new:

- Neither the request nor one of its templates reaches a service that only admins can change.
- It reaches another stack's database only if the stack's operators can already read that database's password.

An operator can also write a service's label, so a link in it counts only if that spec already mounts the password.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from swarmbus.features.databases.core.declarations import NOUN, parse_prefix
from swarmbus.features.databases.core.definitions import get_app_secret_name
from swarmbus.features.databases.core.replacements import recognize_engine
from swarmbus.features.databases.core.specs import build_attachment
from swarmbus.features.databases.core.variable_templates import check_templates
from swarmbus.features.databases.records import Database
from swarmbus.kit.errors import FailedPrecondition, NotFound, PermissionDenied
from swarmbus.kit.model.apps.app import App, AttachmentRequest
from swarmbus.kit.model.attachments import ATTACHMENTS, Attachment, list_attachments, without_attachments
from swarmbus.kit.model.ids import NetworkId, SecretId
from swarmbus.kit.model.networking.network_drivers import OVERLAY_REQUIREMENTS
from swarmbus.kit.model.networking.network_rules import WITHOUT_ENGINE
from swarmbus.kit.model.specs import FileTarget, NetworkAttachmentConfig, SecretReference, ServiceSpec
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.validation.secret_variables import allow_secret_variables
from swarmbus.kit.model.workloads.app_variables import is_app_process, without_app_variables


class Privileges(Protocol):
    def describe(self, spec: ServiceSpec, *, is_current: bool = False) -> str:
        """Return the reason that only admins can change a service, or an empty string."""


class Catalog(NamedTuple):
    """The databases that the user can see or is about to create, and the IDs of existing objects, all by name."""

    databases: Mapping[str, Database]
    secret_ids: Mapping[str, str]
    network_ids: Mapping[str, str]


class StackAttachments(NamedTuple):
    """The inputs that determine a stack's attachments, apart from its file."""

    stack: str
    catalog: Catalog
    current: Mapping[str, ServiceSpec]
    requests: Sequence[AttachmentRequest]
    privileges: Privileges

    def attach(self, specs: Sequence[ServiceSpec], declared: Mapping[str, Iterable[Attachment]]) -> list[ServiceSpec]:
        """Return the specs with exactly the declared and the requested attachments. Raises a SwarmError."""
        attached = []
        for spec in specs:
            name, wanted = spec.annotations.name, list(declared.get(spec.annotations.name, ()))
            for request in self.list_requests(name, specs):
                self._check_request(request, spec)
                self._check_templates(request, spec)
                wanted.append(to_link(request))
            attached.append(set_attachments(spec, wanted, self.catalog, self._get_trusted_current(spec)))
        return attached

    def _get_trusted_current(self, spec: ServiceSpec) -> ServiceSpec | None:
        """Return a service's current spec, unless an operator may have written it and the new one is admin-only."""
        current = self.current.get(spec.annotations.name)
        if current is None or self.privileges.describe(current, is_current=True):
            return current
        return None if self.privileges.describe(spec) else current

    def list_declared(self, spec: ServiceSpec | None) -> list[Attachment]:
        """Return the links that the stack's file gave a service. A file can declare only the stack's own databases."""
        databases = self.catalog.databases
        links = (replace(each, templates={}) for each in list_attached_databases(spec) if each.is_declared)
        return [each for each in links if each.name not in databases or databases[each.name].stack == self.stack]

    def list_requests(self, service: str, specs: Collection[ServiceSpec]) -> list[AttachmentRequest]:
        """Return the requests that apply to one of the stack's services."""
        processes = {x.annotations.name for x in specs if is_app_process(self.current.get(x.annotations.name, x))}
        processes.update(each.annotations.name for each in specs if is_app_process(each))
        # With PGHOST, a database server's health checks and dumps would connect to the wrong database.
        receivers = processes or {each.annotations.name for each in specs if not recognize_engine(each)}
        had = {(x.name, x.prefix) for x in list_attached_databases(self.current.get(service)) if not x.is_declared}
        return [
            each
            for each in self.requests
            if each.service == service
            or (not each.service and (service in receivers or (each.name, each.prefix) in had))
        ]

    def _check_request(self, request: AttachmentRequest, spec: ServiceSpec) -> None:
        database = self.catalog.databases.get(request.name)
        if request.is_approved or database is None:
            return
        secret = build_attachment(database, request.prefix, is_on_network=False).secret
        holders = {
            name: bool(self.privileges.describe(each, is_current=True))
            for name, each in self.current.items()
            if any(use.secret_name == secret for use in each.task.container.secrets)
        }
        name, privilege = spec.annotations.name, self.privileges.describe(spec)
        has_it = any(
            x.name == request.name and x.prefix == request.prefix
            for x in list_attached_databases(self.current.get(name))
        )
        if privilege and not (has_it and holders.get(name)):
            reason = f"service {name} {privilege}"
        elif not privilege and database.stack != self.stack and all(holders.values()):
            reason = f"it does not belong to stack {self.stack}"
        else:
            return
        arguments = f"{request.name} {request.service or self.stack}"
        raise PermissionDenied(
            f"database {request.name} can be attached only if an admin requested that: {reason}",
            hint=f"as an admin, run `swarmctl db attach {arguments} --as {request.prefix}`, "
            f"or `swarmctl db detach {arguments}`",
        )

    def _check_templates(self, request: AttachmentRequest, spec: ServiceSpec) -> None:
        """Reject a template that would let an operator set a variable such as ``LD_PRELOAD`` in an admin's service."""
        name, privilege = spec.annotations.name, self.privileges.describe(spec)
        links = list_attached_databases(self._get_trusted_current(spec))
        approved = next((x.templates for x in links if (x.name, x.prefix) == (request.name, request.prefix)), {})
        unapproved = [
            f"{variable}={text}"
            for variable, text in request.templates.items()
            if not request.is_template_approved(variable) and approved.get(variable) != text
        ]
        if privilege and unapproved:
            check_templates(request.templates)  # The error must not print control characters.
            names = ", ".join(each.partition("=")[0] for each in unapproved)
            arguments = f"{request.name} {request.service or self.stack}"
            flags = " ".join(f"--env {shlex.quote(each)}" for each in unapproved)
            raise PermissionDenied(
                f"service {name} {privilege}, so it can receive only variables that an admin set, unlike {names}",
                hint=f"as an admin, review and run `swarmctl db attach {arguments} --as {request.prefix} {flags}`, "
                f"or run `swarmctl db detach {arguments}`",
            )


def to_link(request: AttachmentRequest) -> Attachment:
    return Attachment(noun=NOUN, name=request.name, prefix=request.prefix, templates=request.templates)


def list_attached_databases(spec: ServiceSpec | None) -> list[Attachment]:
    if spec is None:
        return []
    mounted = {each.secret_name for each in spec.task.container.secrets}
    return [x for x in list_attachments(spec) if x.noun == NOUN and get_app_secret_name(x.name) in mounted]


def set_attachments(
    spec: ServiceSpec, wanted: Iterable[Attachment], catalog: Catalog, current: ServiceSpec | None
) -> ServiceSpec:
    """Return a spec with exactly these attachments. Raises a SwarmError."""
    name, by_prefix = spec.annotations.name, dict[str, Attachment]()
    for each in wanted:
        parse_prefix(each.prefix, f"the prefix of database {each.name}")  # An operator may have stored any text.
        if (other := by_prefix.setdefault(each.prefix, each)).name != each.name:
            raise FailedPrecondition(
                f"{name} would get {each.prefix}_URL from both {other.name} and {each.name}",
                hint="detach one of them, or give it another prefix: `--as PREFIX`, or `as:` in x-database",
            )
        by_prefix[each.prefix] = replace(other, templates=dict(sorted((other.templates | each.templates).items())))
        check_templates(by_prefix[each.prefix].templates)
    spec = without_attachments(spec)
    is_on_network = bool(by_prefix) and _needs_network(spec)
    for prefix, each in sorted(by_prefix.items()):
        link = Attachment(
            noun=NOUN, name=each.name, prefix=prefix, is_declared=each.is_declared, templates=each.templates
        )
        database = catalog.databases.get(each.name)
        if database is None:
            spec = _copy_attachment(spec, link, current)
            continue
        if is_on_network and not database.has_network:
            raise _build_network_error(name, database)
        built = build_attachment(database, prefix, is_on_network, each.templates)
        secret_id = SecretId(catalog.secret_ids.get(built.secret, built.secret))
        secret = SecretReference(secret_id=secret_id, secret_name=built.secret, target=FileTarget(name=built.secret))
        network = catalog.network_ids.get(built.network, built.network)
        spec = add_attachment(spec, link, built.variables, secret, network)
    return spec


def describe_effects(
    spec: ServiceSpec, current: ServiceSpec | None, environment: Collection[str] = ()
) -> Iterator[str]:
    """Yield a notice for each URL that a service loses, gets from another database, or gets from elsewhere.

    ``environment`` names the variables of ``swarmctl env``.
    """
    name, now = spec.annotations.name, {each.prefix: each for each in list_attached_databases(spec)}
    before = {each.prefix: each for each in list_attached_databases(current)}
    for prefix, old in sorted(before.items()):
        if prefix not in now:
            yield f"{name} no longer gets {prefix}_URL from database {old.name}"
        elif now[prefix].name != old.name:
            yield f"{prefix}_URL of {name} changes from database {old.name} to {now[prefix].name}"
    is_process = is_app_process(spec) or (current is not None and is_app_process(current))
    for prefix, each in now.items():
        for variable, noun in {**dict.fromkeys(each.templates, "value"), f"{prefix}_URL": "URL"}.items():
            instead = f"instead of the {noun} of database {each.name}"
            if is_process and variable in environment:
                yield f"{name} keeps {variable} from `swarmctl env set`, {instead}"
            elif variable not in each.variables:
                yield f"{name} keeps its own {variable}, {instead}"


def describe_expiry(database: Database, stack: str) -> str:
    """Return a warning if a database can expire while a stack uses it, or an empty string."""
    expires_first = database.expires_at is not None or (database.is_preview and database.stack != stack)
    return (
        f"database {database.name} is temporary, and is deleted with its data when it expires" if expires_first else ""
    )


def describe_invalid_host(database: Database, clients: Iterable[ServiceSpec]) -> str:
    """Return a warning if one of a database's clients gets a host that isn't a valid host name, or an empty string."""
    if not (
        database.lacks_host_name
        and any(each.task.networks or each.task.driver not in WITHOUT_ENGINE for each in clients)
    ):
        return ""
    return (
        f"the URL of database {database.name} has an invalid host name, which Rails and Java reject; to get a valid "
        f"one, run `swarmctl db update {database.name}`, which restarts the database, and then repeat this command"
    )


def _needs_network(spec: ServiceSpec) -> bool:
    """Return whether a service has its own network namespace, in which the node's loopback address isn't reachable."""
    task = spec.task
    mode = task.driver_options.get("network", "")
    if mode not in {"", "host"}:
        raise FailedPrecondition(
            f"{spec.annotations.name} cannot reach a database, because its network mode is {mode}",
            hint="remove its network mode",
        )
    return bool(task.networks) or (task.driver not in WITHOUT_ENGINE and not mode)


def _build_network_error(service: str, database: Database) -> FailedPrecondition:
    error = FailedPrecondition(
        f"{service} cannot reach database {database.name}, which has no overlay network: {OVERLAY_REQUIREMENTS}"
    )
    error.add_note("install those packages before you create the database, and restart the nodes")
    error.add_note("or run the service as a native process without networks, or with `network_mode: host`")
    return error


def _copy_attachment(spec: ServiceSpec, link: Attachment, current: ServiceSpec | None) -> ServiceSpec:
    """Keep the attachment of a database that the user can't see, as after an admin attached another stack's."""
    old = next((x for x in list_attached_databases(current) if (x.name, x.prefix) == (link.name, link.prefix)), None)
    uses = () if current is None or old is None else current.task.container.secrets
    secret = next((each for each in uses if old is not None and each.target.name == old.secret), None)
    if current is None or old is None or secret is None:
        hint = "`swarmctl db ls` lists the databases that you can use, and `swarmctl db detach` detaches one"
        if link.is_declared:
            hint = "deploy a stack file that has the database, or one that does not depend on it"
        raise NotFound(
            f"database {link.name} not found, but {spec.annotations.name} would be attached to it", hint=hint
        )
    values = parse_assignments(reversed(current.task.container.env))
    variables = {name: values[name] for name in old.variables if name in values}
    network = old.network if any(each.target == old.network for each in current.task.networks) else ""
    return add_attachment(spec, replace(link, templates=old.templates), variables, secret, network)


def list_own_variables(spec: ServiceSpec) -> set[str]:
    """Return the names of the variables that neither an attachment nor ``swarmctl env`` gave a service."""
    env = without_attachments(without_app_variables(spec)).task.container.env
    return {name for name, equals, _ in (each.partition("=") for each in env) if equals}


def add_attachment(
    spec: ServiceSpec, attachment: Attachment, variables: Mapping[str, str], secret: SecretReference, network: str
) -> ServiceSpec:
    """Return the spec with another attachment. The values of ``variables`` are templates, which may use the secret."""
    earlier = list_attachments(spec)
    taken = list_own_variables(spec).union(*(each.variables for each in earlier))
    added = {name: value for name, value in variables.items() if name not in taken}
    container, networks = allow_secret_variables(spec).task.container, spec.task.networks
    has_secret = any(
        (x.secret_name, x.target.name) == (secret.secret_name, secret.target.name) for x in container.secrets
    )
    joins = bool(network) and all(each.target != network for each in networks)
    attachment = replace(
        attachment,
        variables=tuple(added),
        secret="" if has_secret else secret.target.name,
        network=network if joins else "",
        container_labels=tuple(sorted(container.labels.keys() - spec.task.container.labels.keys())),
    )
    container = replace(
        container,
        env=(*(f"{name}={value}" for name, value in added.items()), *container.env),
        secrets=container.secrets if has_secret else (*container.secrets, secret),
    )
    if joins:
        networks = (*networks, NetworkAttachmentConfig(target=NetworkId(network)))
    task = replace(spec.task, container=container, networks=networks)
    return ATTACHMENTS.write(replace(spec, task=task), (*earlier, attachment))


def list_requesting_stacks(apps: Mapping[str, App], database: Database) -> list[str]:
    """Omit the applications that ``stack rm`` has removed. If one is deployed again, its services show its databases."""
    return [
        name
        for name, app in apps.items()
        if not app.retained_data and any((each.noun, each.name) == (NOUN, database.name) for each in app.attachments)
    ]
