"""Defines the request, the stored progress, and the report of a recovery.

The progress is a resource instead of a checkpoint, because it outlives its operation: after a failure, the same command
continues from it. It exists from just before the first restored object, and contains no secret.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import ClassVar, Final

from swarmbus.features.recovery.records import Settings, decode_record
from swarmbus.features.volume_backups.core.cluster_location import Predecessor
from swarmbus.features.volume_backups.core.data_items import DataItem
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Object, Service
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.system_tasks import classify_system_task

PROGRESS_NAME: Final = "recovery:progress"


class RecoveryRequest(Value):
    at: float | None = None
    at_text: str = ""
    """The time as the user wrote it. An age gives another ``at`` whenever the command is repeated."""
    cluster_id: str = ""
    is_rehearsal: bool = False
    replaced: tuple[str, ...] = ()
    """The variables whose credentials the user has replaced."""
    snapshots: tuple[str, ...] = ()
    """The prefixes of the IDs of the older snapshots that the user has chosen."""
    host: str = ""
    """The address at which the user reaches the cluster, unless it is that of a node."""


class DataResult(Value):
    kind: str
    name: str
    as_of: float | None = None
    """The time of the restored copy, if there is one."""
    problem: str = ""
    remedy: str = ""
    warnings: tuple[str, ...] = ()
    inconsistency: str = ""
    """The reason that the restored data may be corrupt."""
    fallback_id: str = ""
    """The intact snapshot that the user can choose, if the problem is a damaged one."""


class ItemProgress(Value):
    item: DataItem
    node_id: NodeId
    result: DataResult | None = None

    @property
    def is_restored(self) -> bool:
        return self.result is not None and not self.result.problem

    def list_claimed(self, stored: Collection[str]) -> tuple[ServiceId, ...]:
        """Return the services that the item stores itself. ``stored`` has the IDs of the cluster's services.

        After a failure that stored none, they are restored like any others, so that the next backup includes them.
        """
        has_failed = self.result is not None and not self.is_restored
        return () if has_failed and not any(each in stored for each in self.item.service_ids) else self.item.service_ids


class Remark(Value):
    """Something that the recovery changed, or couldn't restore."""

    text: str
    remedy: str = ""
    is_failure: bool = False
    is_warning: bool = False

    @property
    def level(self) -> str:
        if self.is_failure:
            return "failed"
        return "warning" if self.is_warning else "note"


class SiteResult(Value):
    service: str
    url: str
    result: str
    is_serving: bool


class Verification(Value):
    at: float
    sites: tuple[SiteResult, ...] = ()
    remarks: tuple[Remark, ...] = ()


class Progress(Value):
    NAME: ClassVar[str] = PROGRESS_NAME
    request: RecoveryRequest
    predecessors: tuple[Predecessor, ...]
    """The selected cluster, and then its own predecessors."""
    state_at: float
    state_warnings: tuple[str, ...] = ()
    items: tuple[ItemProgress, ...] = ()
    held_images: tuple[str, ...] = ()
    """The images that nodes must retain, although their services may not exist yet."""
    image_remarks: tuple[Remark, ...] | None = None
    """None until the images are restored."""
    has_failed_images: bool = False
    remarks: tuple[Remark, ...] = ()
    started: tuple[ServiceId, ...] = ()
    """The services to verify."""
    unavailable: tuple[str, ...] = ()
    """The IDs of the services that already failed in the lost cluster."""
    system_secrets: tuple[str, ...] = ()
    """The names of the secrets of the lost cluster's system services. A rehearsal omits the jobs that protected them."""
    has_objects: bool = False
    """Whether the secrets and users are restored. Doing that again would bring back those that were removed since."""
    service_ids: tuple[ServiceId, ...] = ()
    """The services that this cluster has had, so that one that is missing now was removed by a user."""
    is_restored: bool = False
    """Whether nothing is left to read from the backups."""
    verification: Verification | None = None

    @property
    def cluster_id(self) -> str:
        return self.predecessors[0].cluster_id

    def list_remarks(self) -> Iterator[Remark]:
        yield from (Remark(text=text, is_warning=True) for text in self.state_warnings)
        yield from self.image_remarks or ()
        for result in (each.result for each in self.items if each.result is not None):
            yield from (Remark(text=text) for text in result.warnings)
            if result.inconsistency:
                yield Remark(text=result.inconsistency, remedy=result.remedy, is_warning=True)
            if result.problem:
                yield Remark(text=result.problem, remedy=result.remedy, is_failure=True)
        verified = self.verification.remarks if self.verification else ()
        yield from (x for x in self.remarks if x.is_failure or not any(y.text.startswith(x.text) for y in verified))
        yield from verified


def describe_host_path(service: str, path: str) -> str:
    return f"service {service} needs the host path {path}, which is not in the backups"


def list_system_secrets(saved: Iterable[Object]) -> tuple[str, ...]:
    names = set[str]()
    for obj in saved:
        if isinstance(obj, Service) and classify_system_task(obj.spec) is not None:
            names.update(each.secret_name for each in obj.spec.task.container.secrets)
        elif (settings := decode_record(obj, Settings)) is not None:
            names.update(settings.secrets.values())
    return tuple(sorted(names))


def check_same_recovery(progress: Progress, request: RecoveryRequest) -> None:
    """Raise FailedPrecondition if a request would mix other data into the recovery that has started."""
    first = progress.request
    if first.is_rehearsal != request.is_rehearsal:
        difference = "with --rehearse" if first.is_rehearsal else "without --rehearse"
    elif first.at != request.at and not (first.at_text and first.at_text == request.at_text):
        difference = "without --at" if first.at is None else f"with --at {(first.at_text or first.at)!r}"
    elif not progress.cluster_id.startswith(request.cluster_id):
        difference = f"with --cluster {progress.cluster_id}"
    else:
        return
    raise FailedPrecondition(
        f"this cluster already has the data of a recovery {difference}",
        hint=f"to continue that recovery, run the command {difference}; for another one, use a new cluster",
    )
