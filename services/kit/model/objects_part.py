"""The part of a feature that identifies its stored objects, for every process that must treat them specially."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from typing import ClassVar

from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.model.extensions import (
    APPS_KIND,
    BUILD_KIND,
    LEADER_KINDS,
    LEASES_KIND,
    OPERATIONS_KIND,
    RELEASE_KIND,
    SIGN_INS_KIND,
)
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.task_declarations import SystemTask
from swarmbus.kit.model.value import FrozenStruct


class SystemSecretType(FrozenStruct):
    """Secrets that a feature uses itself, which only admins may use or change. Any one criterion identifies them."""

    purpose: str
    """Completes a sentence that starts with "secret NAME", such as "decrypts all volume backups"."""
    name: str = ""
    """A lowercase name, which is protected even before the secret exists."""
    matches_name: Callable[[str], bool] = lambda name: False
    label: str = ""
    """A label that only admins can set. The dashboard doesn't list the secrets that have it."""


class DataStoreType(FrozenStruct):
    """Services that keep users' data, whose parts need the same permission as a command in their tasks."""

    label: str
    """The label of every part. Its value is the name of the main service."""
    internal_secret_suffixes: tuple[str, ...] = ()
    """The name endings of the secrets that only the parts use, and no client."""
    get_volume_series: Callable[[str], str] = lambda _name: ""
    """Returns the name that a part's volume shares with its predecessors and successors, or an empty string.

    They have the same data, so they are protected like that volume, although no service mounts them.
    """
    rotation_notes: Mapping[str, str] = {}
    """The warning for ``secret rotate``, by the suffix of the secret's name. ``{name}`` is the main service."""


class OwnerType(FrozenStruct):
    """Records from which the leader derives services (``ownership.py``). Only it reads and writes their resources."""

    kind: str
    noun: str
    """Completes "the service is part of", such as "a database"."""
    hint: str
    """Names the commands that change such a record."""
    former_labels: tuple[str, ...] = ()
    """The labels from which the leader imports a record of an earlier release. No request can set them."""


class ObjectsPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "objects"

    system_tasks: tuple[type[SystemTask], ...] = ()
    """The kinds of system task that the feature declares in the services that it creates."""
    task_commands: tuple[tuple[str, ...], ...] = ()
    """The commands that those tasks run, without arguments. An agent doesn't warn that they can read a manager's keys."""
    temporary_labels: tuple[str, ...] = ()
    """Labels that only admins can set, on other services and networks that exist for only one operation."""
    leader_labels: tuple[str, ...] = ()
    """Further temporary labels, on the leader's own services and networks, which operators can't even scale or join."""
    sensitive_labels: tuple[str, ...] = ()
    """Labels whose values are hidden from viewers."""
    system_secrets: tuple[SystemSecretType, ...] = ()
    data_stores: tuple[DataStoreType, ...] = ()
    owners: tuple[OwnerType, ...] = ()
    reserved_secret_prefixes: Mapping[str, str] = {}
    """The lowercase name prefixes that an operator can't give a new secret, each with its reserved use."""
    private_resource_kinds: tuple[str, ...] = ()
    """The kinds of resources whose payload is never returned, not even to an admin. They are also unlisted."""
    public_resource_kinds: tuple[str, ...] = ()
    """The kinds of resources that are never redacted. Viewers don't see the payload of any other kind."""
    shared_resource_kinds: tuple[str, ...] = ()
    """Further public kinds, which even a user who is limited to certain stacks can list."""


@cache
def list_task_commands() -> tuple[tuple[str, ...], ...]:
    return tuple(*part.task_commands for part in load_parts(ObjectsPart))


@cache
def list_system_secret_types() -> tuple[SystemSecretType, ...]:
    return tuple(*part.system_secrets for part in load_parts(ObjectsPart))


@cache
def _list_data_store_types() -> tuple[DataStoreType, ...]:
    return tuple(*part.data_stores for part in load_parts(ObjectsPart))


@cache
def list_owner_types() -> tuple[OwnerType, ...]:
    return tuple(*part.owners for part in load_parts(ObjectsPart))


def get_data_store_name(annotations: Annotations) -> str:
    """Return the main service of the data store that an object is part of, or an empty string."""
    return next(filter(None, (annotations.labels.get(each.label) for each in _list_data_store_types())), "")


def get_volume_series(name: str) -> str:
    return next(filter(None, (each.get_volume_series(name) for each in _list_data_store_types())), "")


def list_rotation_notes(secret: Annotations) -> list[str]:
    name = get_data_store_name(secret)
    notes = (*each.rotation_notes.items() for each in _list_data_store_types() if each.label in secret.labels)
    return [text.format(name=name) for suffix, text in notes if secret.name == name + suffix]


def is_internal_secret(annotations: Annotations) -> bool:
    kinds = (each for each in _list_data_store_types() if each.label in annotations.labels)
    return any(annotations.name.endswith(each.internal_secret_suffixes) for each in kinds)


@cache
def list_public_resource_kinds() -> frozenset[str]:
    return list_shared_resource_kinds().union(*(part.public_resource_kinds for part in load_parts(ObjectsPart)))


@cache
def list_shared_resource_kinds() -> frozenset[str]:
    return frozenset(*part.shared_resource_kinds for part in load_parts(ObjectsPart))


@cache
def list_sensitive_labels() -> frozenset[str]:
    return frozenset(*part.sensitive_labels for part in load_parts(ObjectsPart))


def has_leader_label(annotations: Annotations) -> bool:
    return any(label in annotations.labels for part in load_parts(ObjectsPart) for label in part.leader_labels)


def has_temporary_label(labels: Mapping[str, str]) -> bool:
    return not _list_temporary_labels().isdisjoint(labels)


@cache
def _list_temporary_labels() -> frozenset[str]:
    return frozenset(
        label for part in load_parts(ObjectsPart) for label in (*part.temporary_labels, *part.leader_labels)
    )


@cache
def list_private_resource_kinds() -> frozenset[str]:
    of_features = [*part.private_resource_kinds for part in load_parts(ObjectsPart)]
    of_features += (owner.kind for owner in list_owner_types())
    return frozenset((APPS_KIND, LEASES_KIND, OPERATIONS_KIND, SIGN_INS_KIND, RELEASE_KIND, BUILD_KIND, *of_features))


@cache
def list_unlisted_kinds() -> frozenset[str]:
    """Return the kinds that lists and watches omit unless a request names them. Programs expect only their own objects."""
    return LEADER_KINDS | list_private_resource_kinds()
