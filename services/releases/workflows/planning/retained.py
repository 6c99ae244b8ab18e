"""Keeps retained objects out of deployments, and reports the ones that a stack still has."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.objects import Network
from swarmbus.kit.model.retained_objects import RETAINED_LABEL, format_removal_hint, is_retained
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import select_current_versions
from swarmbus.releases.workflows.planning.apply import PayloadsByName
from swarmbus.spec.stack.file import StackFile


async def list_retained_objects(context: Context, stack: str) -> list[tuple[str, Annotations]]:
    """Return the type and the annotations of each of a stack's retained objects, services first."""
    client, filters = context.client, Filters(labels={STACK_LABEL: stack, RETAINED_LABEL: ""})
    services = sorted(await client.services.list(filters), key=lambda each: each.name)
    payloads = select_current_versions(
        (*await client.secrets.list(filters), *await client.configs.list(filters, bare=True))
    )
    found = [
        *(("service", each.spec.annotations) for each in services),
        *((key[0], payloads[key].spec.annotations) for key in sorted(payloads)),
        *(("network", each.spec.annotations) for each in await client.networks.list(filters)),
    ]
    return [(noun, each) for noun, each in found if is_retained(each)]


def select_unused_objects(
    retained: Sequence[tuple[str, Annotations]], file: StackFile, provided: Collection[str]
) -> list[tuple[str, Annotations]]:
    """Return the retained objects that a deployment doesn't use. Those that one command removes count as one."""
    secrets = {use.secret_name for each in file.services for use in each.task.container.secrets}
    names = {*provided, *secrets, *(each.name for each in file.payloads), *(each.name for each in file.networks)}
    used = {format_removal_hint(noun, each) for noun, each in retained if each.name in names}
    return [(noun, each) for noun, each in retained if format_removal_hint(noun, each) not in used]


async def check_no_retained_objects(
    context: Context, file: StackFile, payloads: PayloadsByName, networks: Mapping[str, Network]
) -> None:
    """Reject a file that defines a retained object. It can still use one as an external object."""
    services = await context.client.services.list(Filters(labels={RETAINED_LABEL: ""}))
    existing = {
        **{("service", each.name.lower()): each.spec.annotations for each in services},
        **{(noun, name.lower()): each.spec.annotations for (noun, name), each in payloads.items()},
        **{("network", name.lower()): each.spec.annotations for name, each in networks.items()},
    }
    for noun, name, labels in _iter_defined_objects(file):
        if RETAINED_LABEL in labels:
            hint = "remove the label from the file; a deployment can't change a retained object"
            raise InvalidArgument.at(
                f"{noun} {name}", f"cannot have the label {RETAINED_LABEL} in a stack file", hint=hint
            )
        found = existing.get((noun, name.lower()))
        if found is not None and is_retained(found):
            raise FailedPrecondition(
                f"the stack file defines {noun} {name}, but a retained {noun} has that name",
                hint=f"use another name in the file; to remove the retained {noun}, {format_removal_hint(noun, found)}",
            )


def _iter_defined_objects(file: StackFile) -> Iterator[tuple[str, str, Mapping[str, str]]]:
    yield from (("service", each.annotations.name, each.annotations.labels) for each in file.services)
    yield from ((each.noun, each.name, each.labels) for each in file.payloads if each.data is not None)
    yield from (("network", each.name, each.spec.annotations.labels) for each in file.networks if each.spec is not None)
