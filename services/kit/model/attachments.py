"""The stored form of attachments. Does no I/O.

An *attachment* gives a service the variables, the secret, and the network that it needs to use an object that another
feature provides. A stack file declares one with ``depends_on``. A command stores an ``AttachmentRequest`` in the
application's record.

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

from swarmbus.kit.model.spec_edits import replace_task, without_keys
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.typed_data.keys import ServiceKey
from swarmbus.kit.model.validation.secret_variables import SECRET_VARIABLES_LABEL
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.confinement import is_confined

ATTACHMENTS_LABEL: Final = "swarmbus.attached"
"""The label of a service that has its attachments as JSON."""


class Attachment(Value):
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


# Sorting the templates would change the label of services that an earlier release attached, which a plan would show.
ATTACHMENTS: Final = ServiceKey(ATTACHMENTS_LABEL, msgspec.json.Decoder(tuple[Attachment, ...]), sorts_dicts=False)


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
        labels=without_keys(container.labels, *labels),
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
