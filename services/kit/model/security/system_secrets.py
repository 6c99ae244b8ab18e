"""Identifies the secrets that swarmbus itself uses, which only admins may use or change.

Secrets are identified by lowercase name, so the restriction applies to every version of a secret. It also applies
before the secret exists, which prevents an operator from creating a secret with that name first.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.objects import Secret, Service, Volume
from swarmbus.kit.model.objects_part import list_system_secret_types
from swarmbus.kit.model.security.stored_logins import LOGIN_PURPOSE, SYSTEM_SECRET_LABEL, is_login_secret_name
from swarmbus.kit.model.specs import FileTarget, SecretReference
from swarmbus.kit.model.workloads.system_tasks import classify_system_task

SystemSecrets = Mapping[str, str]
"""Maps a secret's lowercase name to its purpose, worded to complete a sentence that starts with "secret NAME"."""


def build_secret_reference(secret: Secret, file: str) -> SecretReference:
    """Return the reference with which a system task mounts a secret."""
    return SecretReference(secret_id=secret.id, secret_name=secret.name, target=FileTarget(name=file, mode=0o400))


def find_system_secrets(
    cluster: ClusterSpec, services: Iterable[Service], secrets: Iterable[Secret], volumes: Iterable[Volume]
) -> SystemSecrets:
    """Return the system secrets of a cluster, given all of its objects."""
    found: dict[str, str] = {}
    volume_names = {secret.secret_id: volume.name for volume in volumes for secret in volume.spec.secrets}
    for secret in secrets:
        if is_login_secret_name(secret.name):
            found[secret.name.lower()] = LOGIN_PURPOSE
        elif purpose := _find_feature_purpose(secret):
            found[secret.name.lower()] = purpose
        elif secret.id in volume_names:
            found[secret.name.lower()] = f"is passed to the driver of volume {volume_names[secret.id]}"
    for service in services:
        if classify_system_task(service.spec) is not None:
            for reference in service.spec.task.container.secrets:
                found.setdefault(reference.secret_name.lower(), "holds credentials for backups")
    if cluster.mail.password_secret:
        found[cluster.mail.password_secret.lower()] = "is the password for the mail server"
    reserved = {each.name: each.purpose for each in list_system_secret_types() if each.name}
    return {**found, **reserved}


def has_system_label(labels: Mapping[str, str]) -> bool:
    """Return whether a secret's labels mark it as one that users manage only through other commands."""
    return SYSTEM_SECRET_LABEL in labels or bool(find_label_purpose(labels))


def find_label_purpose(labels: Mapping[str, str]) -> str:
    """Return the purpose of a secret that has a feature's label, or an empty string."""
    return next((each.purpose for each in list_system_secret_types() if each.label and each.label in labels), "")


def _find_feature_purpose(secret: Secret) -> str:
    by_name = (each.purpose for each in list_system_secret_types() if each.matches_name(secret.name))
    return next(by_name, "") or find_label_purpose(secret.spec.annotations.labels)
