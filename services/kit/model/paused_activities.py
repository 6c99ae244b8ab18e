"""Defines the automatic activities that a cluster can pause, because they have effects outside the cluster.

A recovery rehearsal pauses all of them, and ``swarmctl cluster update --resume`` resumes one. Each pause is a label of
the cluster, so that no deployment or rollback ends it.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.objects import Cluster, Volume
from swarmbus.kit.model.spec_edits import replace_labels, without_keys
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.status.remedy import Remedy, swarmctl

_LABEL_PREFIX: Final = "paused-for-rehearsal."
_ORIGINAL_DATA_LABEL: Final = "restored-for-rehearsal"


class Activity(StrEnum):
    ALERTS = "alerts"
    """Notifications and heartbeat requests."""
    BACKUPS = "backups"
    """The creation of backup jobs, and their scheduled runs."""
    CERTIFICATES = "certificates"
    """ACME orders and renewals."""
    CONNECTIONS = "connections"
    """The connections that users' tasks open to hosts outside the cluster."""
    SCHEDULES = "schedules"
    """The scheduled runs of jobs other than backups."""


def is_paused(cluster: Cluster | None, activity: Activity) -> bool:
    return cluster is not None and _LABEL_PREFIX + activity in cluster.spec.annotations.labels


def is_rehearsal(cluster: Cluster | None) -> bool:
    return any(is_paused(cluster, each) for each in Activity)


def with_original_data(volume: Volume) -> Volume:
    labels = {**volume.spec.annotations.labels, _ORIGINAL_DATA_LABEL: "true"}
    return replace(volume, spec=replace_labels(volume.spec, labels))


def may_have_original_data(cluster: Cluster | None, volume: Volume) -> bool:
    """Return whether a cluster volume's storage may belong to the cluster whose recovery is, or was, rehearsed.

    That includes a volume that a rehearsal creates, because a driver returns the existing storage for a known name.
    """
    return is_rehearsal(cluster) or _ORIGINAL_DATA_LABEL in volume.spec.annotations.labels


def get_schedule_activity(job: ServiceSpec) -> Activity:
    return Activity.SCHEDULES if job.task.copies is None else Activity.BACKUPS


def with_all_paused(spec: ClusterSpec) -> ClusterSpec:
    labels = {**spec.annotations.labels, **{_LABEL_PREFIX + each: "true" for each in Activity}}
    return replace_labels(spec, labels)


def with_resumed(spec: ClusterSpec, activities: Iterable[str]) -> ClusterSpec:
    resumed = {_LABEL_PREFIX + each for each in activities}
    labels = without_keys(spec.annotations.labels, *resumed)
    return replace_labels(spec, labels)


def format_resume_command(activity: Activity) -> Remedy:
    return swarmctl("cluster update --resume", activity)


def describe_pauses(cluster: Cluster) -> str:
    """Return a line that lists the paused activities, or an empty string if there are none."""
    if not (paused := [each for each in Activity if is_paused(cluster, each)]):
        return ""
    return (
        f"this cluster is a rehearsal, in which {', '.join(paused)} are paused: "
        f"to resume {paused[-1]}, for example, run {format_resume_command(paused[-1])}"
    )
