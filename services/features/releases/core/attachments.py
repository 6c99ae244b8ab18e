"""Adds attachments to service specs, and removes them. Does no I/O.

An *attachment* gives a service the variables, the secret, and the network that it needs to use an object that another
feature provides. A stack file declares one with ``depends_on``. A command stores an *attachment request* among the
application's variables, so that a request has their permissions, and a failed release restores it with them.

Invariants:

- A service's label lists exactly what its attachments added, so removing them restores the spec.
- An attachment's variables come first, and never replace the service's own, which therefore take precedence.
- An operator can write the label and the requests. Neither grants a permission.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.ids import NetworkId
from swarmbus.kit.model.objects import Config
from swarmbus.kit.model.specs import NetworkAttachmentConfig, SecretReference, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.validation.secret_variables import SECRET_VARIABLES_LABEL, allow_secret_variables
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.app_variables import VARIABLES_LABEL, parse_record_revision, without_app_variables
from swarmbus.kit.model.workloads.confinement import is_confined

ATTACHMENTS_LABEL: Final = "swarmbus.attached"
"""The label of a service that has its attachments as JSON."""
REQUEST_MARK: Final = "@"
"""The start of a request's name in a variables record. No variable's name can start with it."""


class Attachment(Value, frozen=True, kw_only=True):
    """One attachment of a service. This type is stored."""

    noun: str
    """The type of the provided object."""
    name: str
    prefix: str
    """The start of the names of the variables. It is unique among a service's attachments."""
    is_declared: bool = False
    """Whether the stack file has the attachment. Otherwise, a command requested it."""
    variables: tuple[str, ...] = ()
    """The names of the variables that were added. The fields below are also empty if the service had their value."""
    secret: str = ""
    """The name of the secret's file."""
    network: str = ""
    """The network's ID, or its name until the network exists."""
    container_labels: tuple[str, ...] = ()
    templates: dict[str, str] = {}
    """The variables that a command requested in addition to the usual ones, in the provider's syntax."""


class AttachmentRequest(Value, frozen=True, kw_only=True):
    """An attachment that a command requested."""

    noun: str
    name: str
    prefix: str
    service: str = ""
    """The only service to attach, or empty for the whole application."""
    templates: dict[str, str] = {}
    """The additional variables, in the provider's syntax."""

    @property
    def key(self) -> str:
        """The name of the entry in the variables record. It has every field, because a viewer can read only names."""
        return f"{REQUEST_MARK}{self.noun}/{self.name}/{self.prefix}/{self.service}"

    @property
    def entries(self) -> dict[str, str]:
        """All of its entries in the variables record. Each template has its own, so that it is approved separately."""
        return {self.key: "", **{self.format_template_key(name): text for name, text in self.templates.items()}}

    def format_template_key(self, variable: str) -> str:
        return f"{self.key}/{variable}"


def parse_requests(entries: Mapping[str, str]) -> tuple[AttachmentRequest, ...]:
    """Return the requests among the entries of a variables record."""
    keys = sorted(each for each in entries if each.startswith(REQUEST_MARK))
    templates: dict[str, dict[str, str]] = {key: {} for key in keys if key.count("/") == 3}
    for key in keys:
        request, _, variable = key.rpartition("/")
        if request in templates:
            templates[request][variable] = entries[key]
    split = ((key.removeprefix(REQUEST_MARK).split("/"), own) for key, own in templates.items())
    return tuple(AttachmentRequest(noun=x[0], name=x[1], prefix=x[2], service=x[3], templates=own) for x, own in split)


def list_stored_requests(configs: Iterable[Config]) -> dict[str, tuple[AttachmentRequest, ...]]:
    """Return each stack's requests, given the variables records without their data."""
    records = sorted(
        (each.spec.annotations for each in configs if each.superseded_by is None), key=parse_record_revision
    )
    newest = {each.labels[STACK_LABEL]: each for each in records if parse_record_revision(each)}
    names = {stack: each.labels.get(VARIABLES_LABEL, "").split() for stack, each in newest.items()}
    return {stack: parse_requests(dict.fromkeys(own, "")) for stack, own in names.items()}


def describe_entry(name: str) -> str:
    """Describe an entry of a variables record, which is a variable or a request."""
    requests = parse_requests({name: ""})
    return next((f"the attachment of {each.noun} {each.name}" for each in requests), name.rpartition("/")[2])


def list_attachments(spec: ServiceSpec) -> tuple[Attachment, ...]:
    """Return a service's attachments. A malformed label counts as none."""
    try:
        return msgspec.json.decode(spec.annotations.labels.get(ATTACHMENTS_LABEL, "[]"), type=tuple[Attachment, ...])
    except (msgspec.DecodeError, RecursionError):
        return ()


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
    return _with_label(replace(spec, task=task), (*earlier, attachment))


def without_attachments(spec: ServiceSpec) -> ServiceSpec:
    if ATTACHMENTS_LABEL not in spec.annotations.labels:
        return spec
    attachments, container = list_attachments(spec), spec.task.container
    names = {name for each in attachments for name in each.variables}
    first = {entry.partition("=")[0]: index for index, entry in reversed(list(enumerate(container.env)))}
    added = {index for name, index in first.items() if name in names}
    labels = {label for each in attachments for label in each.container_labels} & {SECRET_VARIABLES_LABEL}
    container = replace(
        container,
        env=tuple(entry for index, entry in enumerate(container.env) if index not in added),
        secrets=tuple(use for use in container.secrets if all(use.target.name != x.secret for x in attachments)),
        labels={key: value for key, value in container.labels.items() if key not in labels},
    )
    networks = tuple(use for use in spec.task.networks if all(use.target != x.network for x in attachments))
    if is_confined(spec.task):  # Without a network, it would get the host's. No attachment adds a process's first one.
        networks = networks or spec.task.networks[:1]
    return _with_label(replace(spec, task=replace(spec.task, container=container, networks=networks)), ())


def with_attached_network_ids(spec: ServiceSpec, ids: Mapping[str, str]) -> ServiceSpec:
    """Replace the names of networks with their IDs in a service's label."""
    attachments = list_attachments(spec)
    resolved = tuple(replace(each, network=ids.get(each.network, each.network)) for each in attachments)
    return spec if resolved == attachments else _with_label(spec, resolved)


def _with_label(spec: ServiceSpec, attachments: tuple[Attachment, ...]) -> ServiceSpec:
    labels = {key: value for key, value in spec.annotations.labels.items() if key != ATTACHMENTS_LABEL}
    if attachments:
        labels[ATTACHMENTS_LABEL] = msgspec.json.encode(attachments).decode()
    return replace(spec, annotations=replace(spec.annotations, labels=labels))
