"""Builds the dashboard's view of volumes, backups, secrets, configs, and certificates, and of the services that use
them.

It never includes the data of a secret or config.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from swarmbus.kit.messages.volumes import BACKUPS_UNUSABLE, LocalVolumeEntry, VolumeProblem
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking.ingress import effective_port, get_acme_hosts_by_secret
from swarmbus.kit.model.networking.port_policies import iter_http_configs
from swarmbus.kit.model.objects import CertificateOrder, Config, Secret, Service, Volume
from swarmbus.kit.model.objects_part import get_data_store_name
from swarmbus.kit.model.security.system_secrets import has_system_label
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.status.health_summary import DONE, GOOD, RANKS, WAIT, WARN
from swarmbus.kit.model.status.issues import Issue, summarize_issues
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key, is_background_copy, list_volume_sources
from swarmbus.kit.model.task_declarations import VolumeTask
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.model.workloads.system_tasks import classify_system_task, find_system_volume, is_system_volume
from swarmbus.spec.json import Json
from swarmbus.web.core.times import sanitize_timestamp


class StorageObjects(FrozenStruct):
    """The volumes, secrets, configs, and certificate orders from which the dashboard's storage view is built."""

    local: tuple[LocalVolumeEntry, ...] = ()
    cluster_volumes: tuple[Volume, ...] = ()
    """Cluster volumes, which drivers attach to the nodes that run their tasks."""
    problems: tuple[VolumeProblem, ...] = ()
    secrets: tuple[Secret, ...] = ()
    configs: tuple[Config, ...] = ()
    orders: tuple[CertificateOrder, ...] = ()


NO_STORAGE = StorageObjects()


def list_tls_secret_names(spec: ServiceSpec) -> list[str]:
    """Return the TLS secrets that a service's published ports serve."""
    ports = (effective_port(port, spec.annotations.labels).ingress for port in spec.endpoint.ports)
    return list(dict.fromkeys(ingress.tls_secret for ingress in ports if ingress.tls_secret))


def build_storage_view(
    storage: StorageObjects,
    services: Sequence[Service],
    rows: Iterable[Json],
    names: Mapping[NodeId, str],
    issues: Sequence[Issue],
) -> Json:
    """Return the storage parts of the dashboard state. ``rows`` has the services in the format of that state."""
    service_rows = {each["id"]: each for each in rows}
    jobs = [service for service in services if service.spec.task.copies is not None]
    tls_secrets = {service.name: found for service in services if (found := list_tls_secret_names(service.spec))}
    used: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for service in services:
        container = service.spec.task.container
        secrets = (*(each.secret_name for each in container.secrets), *tls_secrets.get(service.name, ()))
        ports = [http for _, http in iter_http_configs(service.spec)]
        mounted = (each.source for each in container.mounts if each.type is MountType.CLUSTER)
        for noun, names_of in (
            ("secret", (*secrets, *filter(None, (http.basic_auth_secret for http in ports)))),
            (
                "config",
                (
                    *(each.config_name for each in container.configs),
                    *filter(None, (http.error_page_config for http in ports)),
                ),
            ),
            ("volume", mounted),
        ):
            for name in dict.fromkeys(names_of):
                used[noun, name.lower()].append(service.name)
    secrets_of_users = (each for each in storage.secrets if not has_system_label(each.spec.annotations.labels))
    present = (each for each in secrets_of_users if not each.superseded_by)
    configs = (each for each in storage.configs if not each.superseded_by)
    system_volumes = {find_system_volume(service.spec) for service in services}
    managed = {*list_volume_sources(x.spec.task) for x in services if get_data_store_name(x.spec.annotations)}
    return {
        "volumes": [
            *_sort_unhealthy_first(
                _local_volume_to_json(each, storage.problems, jobs, service_rows, names, issues)
                | {
                    "system": is_system_volume(each.volume, system_volumes),
                    "managed": bool(each.backed_up_by) or each.volume.name in managed,
                }
                for each in storage.local
            ),
            *_sort_unhealthy_first(
                _cluster_volume_to_json(each, used["volume", each.name.lower()], issues)
                for each in storage.cluster_volumes
            ),
        ],
        "secrets": [_secret_or_config_to_json(each, used["secret", each.name.lower()]) for each in present],
        "configs": [_secret_or_config_to_json(each, used["config", each.name.lower()]) for each in configs],
        "certificates": _build_certificate_statuses(
            storage, services, {*some for some in tls_secrets.values()}, issues
        ),
    }


def _sort_unhealthy_first(volumes: Iterable[Json]) -> list[Json]:
    return sorted(volumes, key=lambda each: (RANKS[each["standing"]] > RANKS[WARN], each["name"], each["node_name"]))


def _secret_or_config_to_json(payload: Secret | Config, used_by: Sequence[str]) -> Json:
    updated = sanitize_timestamp(payload.meta.created_at)
    return {
        "id": payload.id,
        "name": payload.name,
        "version": payload.number,
        "updated": updated,
        "used_by": list(used_by),
    }


def _local_volume_to_json(
    entry: LocalVolumeEntry,
    problems: Iterable[VolumeProblem],
    jobs: Iterable[Service],
    service_rows: Mapping[str, Json],
    names: Mapping[NodeId, str],
    issues: Iterable[Issue],
) -> Json:
    volume = entry.volume
    node = names.get(volume.node_id, "")
    key = get_volume_key(volume.held)
    problem = (
        next((each for each in problems if is_problem_about_volume(each, volume.name, node)), None)
        if volume.kept
        else None
    )
    job = _find_backup_job(jobs, key, entry.saved_at) if volume.kept else None
    backup = None if job is None else _build_backup_status(job, service_rows.get(job.id), entry.backup_state)
    own = [each for each in issues if (job and each.object_id == job.id) or (problem and _is_issue_for(each, problem))]
    health, why = summarize_issues(own) if own else (DONE if backup is None else GOOD, "")
    return {
        "id": volume.id,
        "name": volume.name,
        "node": volume.node_id,
        "node_name": node,
        "size": volume.held.size_bytes,
        "kept": volume.kept,
        "driver": volume.held.engine,
        "used_by": list(entry.used_by),
        "standing": health,
        "why": why if problem is None else problem.what,
        "mend": "" if problem is None else problem.remedy,
        "backup": backup,
    }


def _is_issue_for(issue: Issue, problem: VolumeProblem) -> bool:
    """Return whether an issue reports a volume's problem. If tasks wait for the volume, it is their service's issue."""
    return (issue.kind, issue.name) == (("service", problem.service) if problem.tasks else ("volume", problem.volume))


def is_problem_about_volume(problem: VolumeProblem, name: str, node: str) -> bool:
    """Return whether a problem concerns this volume. One problem can concern several volumes on any nodes."""
    return name in problem.volume.split(", ") and problem.node in {node, ""}


def _find_backup_job(jobs: Iterable[Service], key: VolumeKey, saved_at: float) -> Service | None:
    """Return the job that a volume's entry describes: the user's if it has that last backup, or else the leader's."""
    found = [each for each in jobs if _is_backup_job_for_volume(each, key)]
    found.sort(key=lambda each: is_background_copy(each.spec.task))
    for job in found:
        saved = job.job_status.saved if job.job_status else ()
        if job is found[-1] or not saved_at or (saved and saved[-1].at == saved_at):
            return job
    return None


def _is_backup_job_for_volume(job: Service, key: VolumeKey) -> bool:
    backup = classify_system_task(job.spec)
    return isinstance(backup, VolumeTask) and not backup.IS_TEMPORARY and backup.volume == key


def _build_backup_status(job: Service, job_row: Json | None, state: str) -> Json:
    """Return a volume's backup status, with its job and its most recent snapshots."""
    saved = () if job.job_status is None or state in BACKUPS_UNUSABLE else job.job_status.saved[::-1]
    schedule = (job_row or {}).get("schedule") or {}
    return {
        "job": job.id,
        "words": schedule.get("words", ""),
        "next": schedule.get("next", 0),
        "saved": [{"id": each.id, "at": sanitize_timestamp(each.at), "size": each.size_bytes} for each in saved],
    }


def _cluster_volume_to_json(volume: Volume, used_by: Sequence[str], issues: Iterable[Issue]) -> Json:
    is_created = volume.info is not None and bool(volume.info.volume_id)
    own = [each for each in issues if each.object_id == volume.id]
    health, why = summarize_issues(own) if own else (DONE if is_created else WAIT, volume.message)
    return {
        "id": volume.id,
        "name": volume.name,
        "node": "",
        "node_name": "",
        "size": 0 if volume.info is None else volume.info.capacity_bytes,
        "kept": False,
        "system": False,
        "managed": False,
        "driver": volume.spec.driver.name,
        "used_by": list(used_by),
        "standing": health,
        "why": why,
        "mend": "",
        "backup": None,
    }


def _build_certificate_statuses(
    storage: StorageObjects, services: Iterable[Service], secret_names: Iterable[str], issues: Iterable[Issue]
) -> Json:
    """Return the status of the certificate in each TLS secret in use: issued, pending, or failed."""
    secrets_by_name = {each.name.lower(): each for each in storage.secrets if not each.superseded_by}
    orders = {each.secret.lower(): each for each in storage.orders}
    ordered = {*get_acme_hosts_by_secret(service.spec) for service in services}
    warnings = {issue.id: issue.text for issue in issues if issue.kind == "certificate"}
    found: Json = {}
    for name in secret_names:
        secret, order = secrets_by_name.get(name.lower()), orders.get(name.lower())
        warning = warnings.get(name.lower(), "")
        found[name] = {
            "standing": WARN if warning else GOOD if secret else WAIT,
            "why": warning or ("" if order is None else order.problem),
            "since": 0 if secret is None else sanitize_timestamp(secret.meta.created_at),
            "renewed": name.lower() in ordered,
        }
    return found
