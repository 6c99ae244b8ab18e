"""The stored forms of attachments and of their requests. Does no I/O.

An *attachment* gives a service the variables, the secret, and the network that it needs to use an object that another
feature provides. A stack file declares one with ``depends_on``. A command stores an *attachment request* among the
application's variables, so that a request has their permissions, and a failed release restores it with them.

Invariants:

- A service's label lists exactly what its attachments added, so removing them restores the spec.
- An attachment's variables come first, and never replace the service's own, which therefore take precedence.
- An operator can write the label and the requests. Neither grants a permission.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.attachment_keys import RequestEntry, format_request_key, parse_request_key
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.typed_data.keys import ServiceKey
from swarmbus.kit.model.validation.secret_variables import SECRET_VARIABLES_LABEL
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.model.workloads.setting_entries import describe_routing_entry

ATTACHMENTS_LABEL: Final = "swarmbus.attached"
"""The label of a service that has its attachments as JSON."""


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
        """The name of the request's entry in the variables record."""
        return self.format_key(None)

    @property
    def entries(self) -> dict[str, str]:
        """All of its entries in the variables record. Each template has its own, so that it is approved separately."""
        return {self.key: "", **{self.format_key(name): text for name, text in self.templates.items()}}

    def format_key(self, variable: str | None) -> str:
        return format_request_key(RequestEntry(self.noun, self.name, self.prefix, self.service, variable))

    def build_changes(self, stored: Mapping[str, str]) -> dict[str, str | None]:
        """Return the changes that add the request to a record's entries. An existing request retains its templates."""
        # An earlier release's `db detach` leaves the templates behind.
        stale = () if self.key in stored else _group_templates(stored).get(self.key, {})
        return {**dict.fromkeys(map(self.format_key, stale)), **self.entries}


# Sorting the templates would change the label of services that an earlier release attached, which a plan would show.
ATTACHMENTS: Final = ServiceKey(ATTACHMENTS_LABEL, msgspec.json.Decoder(tuple[Attachment, ...]), sorts_dicts=False)


def _group_templates(entries: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return the templates by the key of their request, which may not exist."""
    groups: dict[str, dict[str, str]] = {}
    for key, text in sorted(entries.items()):
        if (entry := parse_request_key(key)) is not None and entry.variable is not None:
            groups.setdefault(format_request_key(entry._replace(variable=None)), {})[entry.variable] = text
    return groups


def parse_requests(entries: Mapping[str, str]) -> tuple[AttachmentRequest, ...]:
    """Return the requests among the entries of a variables record."""
    groups = _group_templates(entries)
    return tuple(
        AttachmentRequest(noun=x.noun, name=x.name, prefix=x.prefix, service=x.service, templates=groups.get(key, {}))
        for key in sorted(entries)
        if (x := parse_request_key(key)) is not None and x.variable is None
    )


def describe_entry(name: str) -> str:
    """Describe an entry of a variables record, which is a variable, a setting, or a request."""
    if (entry := parse_request_key(name)) is None:
        return describe_routing_entry(name) or name
    return entry.variable or f"the attachment of {entry.noun} {entry.name}"


def list_attachments(spec: ServiceSpec) -> tuple[Attachment, ...]:
    """Return a service's attachments. A malformed label counts as none."""
    return ATTACHMENTS.read(spec) or ()


def without_attachments(spec: ServiceSpec) -> ServiceSpec:
    if not ATTACHMENTS.is_set(spec):
        return spec
    attachments, container = list_attachments(spec), spec.task.container
    names = {*each.variables for each in attachments}
    first = {entry.partition("=")[0]: index for index, entry in reversed(list(enumerate(container.env)))}
    added = {index for name, index in first.items() if name in names}
    labels = {*each.container_labels for each in attachments} & {SECRET_VARIABLES_LABEL}
    container = replace(
        container,
        env=tuple(entry for index, entry in enumerate(container.env) if index not in added),
        secrets=tuple(use for use in container.secrets if all(use.target.name != x.secret for x in attachments)),
        labels={key: value for key, value in container.labels.items() if key not in labels},
    )
    networks = tuple(use for use in spec.task.networks if all(use.target != x.network for x in attachments))
    if is_confined(spec.task):  # Without a network, it would get the host's. No attachment adds a process's first one.
        networks = networks or spec.task.networks[:1]
    return ATTACHMENTS.write(replace_task(spec, container=container, networks=networks), None)


def with_attached_network_ids(spec: ServiceSpec, ids: Mapping[str, str]) -> ServiceSpec:
    """Replace the names of networks with their IDs in a service's label."""
    attachments = list_attachments(spec)
    resolved = tuple(replace(each, network=ids.get(each.network, each.network)) for each in attachments)
    return spec if resolved == attachments else ATTACHMENTS.write(spec, resolved)
