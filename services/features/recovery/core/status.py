"""Judges what a cluster's backups cover. ``swarmctl backup status`` and the issues both present this result.

Invariants:

- A copy is current only if the kit would recover it, so none is while the state is lost or the destination fails.
- No text has the destination, because viewers read them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import format_name_list
from swarmbus.features.recovery.core.coverage import list_coverage
from swarmbus.features.recovery.core.gaps import build_gap, list_gaps
from swarmbus.features.recovery.core.settings import (
    find_settings,
    get_status,
    plan_jobs,
    read_destination,
    read_master_key,
    read_secret_text,
)
from swarmbus.features.recovery.core.store_service import IMAGES, STATES
from swarmbus.features.recovery.messages import IMAGES_KIND, STATE_KIND, BackedUpItem, BackupGap, BackupReport
from swarmbus.features.recovery.records import Mode, Settings, Status, UploadStatus, derive_kit_digest
from swarmbus.features.volume_backups.core.cluster_jobs import ItemCoverage
from swarmbus.features.volume_backups.core.status import AWAIT_UPLOAD
from swarmbus.features.volume_backups.spec.destinations import hide_destination
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.status.health_summary import WARN
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import Placeholder, Remedy, get_remedy, suggest, swarmctl
from swarmbus.kit.model.syntax.image_names import format_image
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.state.view import StoreView

CLUSTER: Final = "cluster"
UNRESTORED_KIND: Final = "unrestored"
FIRST_COPY_S: Final = 3600.0
CHANGE_DELAY_MAX_S: Final = 600.0
STATE_AGE_MAX_S: Final = 26 * 3600.0
"""The leader uploads an unchanged state once a day."""
POLL_AGE_MAX_S: Final = 900.0
_ENABLE_AGAIN: Final = swarmctl("backup enable --kit", Placeholder("FILE"))
_CHECK_DESTINATION: Final = suggest(
    "to test the destination, run ", _ENABLE_AGAIN, ". To replace its credentials, add --backup-secret"
)


def build_report(view: StoreView, now: float) -> BackupReport:
    settings, gaps = find_settings(view), tuple(list_gaps(view))
    if settings is None or settings.mode is not Mode.ENABLED:
        names = ((STATE_KIND, CLUSTER), (IMAGES_KIND, CLUSTER), *((x.kind, x.name) for x in list_coverage(view, now)))
        items = (BackedUpItem(kind=kind, name=name, problem="cluster backups are not enabled") for kind, name in names)
        return BackupReport(mode=settings.mode if settings else Mode.DISABLED, at=now, items=tuple(items), gaps=gaps)
    coverage, status = _list_all_coverage(view, settings, now), get_status(view, settings)
    pending = {STATE_KIND: status.state.pending_since, IMAGES_KIND: status.images.pending_since}
    items = (
        BackedUpItem(
            kind=x.kind,
            name=x.name,
            as_of=x.as_of,
            problem=x.problem,
            is_copying=bool(pending.get(x.kind)) or not ((x.as_of and status.state.as_of) or x.problem),
            is_warning=x.is_warning,
            is_deferred=x.is_deferred,
            **x.remedy.fields,
        )
        for x in coverage
    )
    warnings = (build_gap(x.kind, x.name, x.problem, x.remedy) for x in coverage if x.is_warning)
    gaps = (*_find_kit_gaps(view, settings), *list_unrestored(settings), *warnings, *gaps)
    return BackupReport(mode=settings.mode, at=now, items=tuple(items), gaps=gaps)


def find_issues(view: StoreView, now: float) -> Iterator[Issue]:
    """Yield the copies that are failing, stale, or inconsistent, and the reasons that the kit may not recover this cluster."""
    settings = find_settings(view)
    if settings is not None and settings.mode is Mode.RESTORED:
        text = "cluster backups are paused, because the cluster was restored from a file"
        remedy = suggest("when its data is back, run ", _ENABLE_AGAIN, ", or else ", swarmctl("backup disable"))
        yield _build_issue("paused", CLUSTER, text, remedy)
    if settings is None or settings.mode is not Mode.ENABLED:
        return
    coverage = _list_all_coverage(view, settings, now)
    failing = [each for each in coverage if each.problem and not each.is_warning]
    # A lost state has its own issue, and the destination works.
    if unreachable := [each for each in failing if each.is_unreachable and each.remedy != AWAIT_UPLOAD]:
        text = f"cluster backups cannot use their destination: {unreachable[0].problem}"
        yield _build_issue("destination", CLUSTER, text, _CHECK_DESTINATION)
    for item in failing:
        if not item.is_unreachable:
            yield _build_issue(f"{item.kind}:{item.name}", item.name, item.problem, item.remedy)
    for gap in list_unrestored(settings):
        yield _build_issue(f"{gap.kind}:{gap.name}", gap.name.partition(" ")[2], gap.problem, get_remedy(gap))
    for gap in _find_kit_gaps(view, settings):
        yield _build_issue(gap.kind, CLUSTER, gap.problem, get_remedy(gap))


def list_unrestored(settings: Settings) -> Iterator[BackupGap]:
    """Yield the items that a recovery didn't restore, which may have no other trace in the cluster."""
    for title, cluster_id in sorted(settings.unrestored.items()):
        is_direct = any(each.cluster_id == cluster_id for each in settings.predecessors[:1])
        elsewhere = ("on a new cluster, run ", swarmctl("backup recover", Placeholder("KIT"), "--cluster", cluster_id))
        restore = ("run the recovery command again",) if is_direct else elsewhere
        remedy = suggest(*restore, "; to abandon it, run ", swarmctl("backup disable"), " and ", _ENABLE_AGAIN)
        yield build_gap(UNRESTORED_KIND, title, f"{title} was not recovered from cluster {cluster_id}", remedy)


def _build_issue(key: str, name: str, text: str, remedy: Remedy) -> Issue:
    return Issue(kind="backup", id=f"{CLUSTER}:{key}", name=name, severity=WARN, text=text, **remedy.fields)


def _list_all_coverage(view: StoreView, settings: Settings, now: float) -> list[ItemCoverage]:
    status = get_status(view, settings)
    state = _get_upload_coverage(STATE_KIND, STATES, status.state)
    images = _get_upload_coverage(IMAGES_KIND, IMAGES, status.images)
    due_at = state.as_of + STATE_AGE_MAX_S if state.as_of else settings.enabled_at + FIRST_COPY_S
    if state.as_of and status.state.pending_since:
        due_at = min(due_at, status.state.pending_since + CHANGE_DELAY_MAX_S)
    if not state.problem and now > due_at and STATES not in status.losses:
        last = f"the last one is from {format_timestamp(state.as_of)}" if state.as_of else "none exists yet"
        state = replace(
            state, problem=f"the backup of the cluster's state is overdue: {last}", remedy=_CHECK_DESTINATION
        )
    try:
        destination = read_destination(view, settings)
    except FailedPrecondition as error:
        remedy = suggest("run ", _ENABLE_AGAIN, " with your recovery kit")
        state = replace(state, problem=f"cannot back up the cluster's state: {error}", remedy=remedy)
    else:
        try:
            plan_jobs(view, settings, destination)
        except FailedPrecondition as error:
            remedy = suggest("report this bug with the output of ", swarmctl("support-bundle"))
            state = replace(state, problem=f"cannot back up new data: {error}", remedy=remedy, is_unreachable=False)
    if status.pruning.error and not images.problem:
        problem = f"expired backups were not deleted: {status.pruning.error}"
        images = replace(images, problem=problem, remedy=_CHECK_DESTINATION, is_warning=True)
    if status.missing_images and not images.problem:
        names = format_name_list(list(map(format_image, status.missing_images)))
        remedy = suggest("deploy their stacks again, or run ", swarmctl("image push", Placeholder("IMAGE")))
        problem = f"these images are not backed up, because no node supplied them: {names}"
        images = replace(images, problem=problem, remedy=remedy, is_warning=True)
    found = [_apply_evidence(each, status) for each in (state, images, *list_coverage(view, now, settings.enabled_at))]
    for index, each in enumerate(found):
        if f"{each.kind} {each.name}" in settings.unrestored and not (each.as_of or each.problem):
            found[index] = replace(each, problem=f"{each.kind} {each.name} has no data, because it was not recovered")
    if (shared := _find_shared_problem(status, now)) is not None:
        fields = {"problem": shared[0], "remedy": shared[1], "is_warning": False, "is_unreachable": True}
        found = [each if each.problem and not each.is_warning else replace(each, **fields) for each in found]
    return [replace(each, problem=hide_destination(each.problem, settings.format_location())) for each in found]


def _apply_evidence(item: ItemCoverage, status: Status) -> ItemCoverage:
    """Limit an item to what the destination has shown. A job that finds its data unchanged doesn't contact it."""
    if (loss := status.losses.get(item.repository)) is None:
        return replace(item, as_of=min(item.as_of, max(item.uploaded_at, status.poll.as_of)))
    title = BackedUpItem(kind=item.kind, name=item.name).title
    failure = f", and {item.problem}" if item.problem and not item.is_warning else ""
    remedy = item.remedy if item.problem else AWAIT_UPLOAD
    problem = f"the copy of {title} {loss.problem}{failure}"
    return replace(item, as_of=0.0, problem=problem, remedy=remedy, is_warning=False)


def _find_shared_problem(status: Status, now: float) -> tuple[str, Remedy] | None:
    """Return the reason that the kit may recover nothing now, even a copy that has just been uploaded."""
    if error := status.poll.error or status.verification.error:
        return f"cannot check the backups: {error}", _CHECK_DESTINATION
    if STATES in status.losses:
        return "nothing can be recovered until the cluster's state is uploaded again", AWAIT_UPLOAD
    if status.poll.as_of and now > status.poll.as_of + POLL_AGE_MAX_S:
        return f"the backups were last checked at {format_timestamp(status.poll.as_of)}", _CHECK_DESTINATION
    if status.state.error and not status.state.as_of:
        return "nothing can be recovered without a copy of the cluster's state", _CHECK_DESTINATION
    return None


def _get_upload_coverage(kind: str, repository: str, upload: UploadStatus) -> ItemCoverage:
    item = ItemCoverage(kind=kind, name=CLUSTER, as_of=upload.as_of, uploaded_at=upload.as_of, repository=repository)
    if not upload.error:
        return item
    problem = f"cannot back up the cluster's {kind}: {upload.error}"
    return replace(item, problem=problem, remedy=_CHECK_DESTINATION, is_unreachable=upload.is_unreachable)


def _find_kit_gaps(view: StoreView, settings: Settings) -> Iterator[BackupGap]:
    if other := get_status(view, settings).recovered_by:
        text = f"cluster {other} was recovered from this cluster's backups, so the kit has two clusters"
        remedy = suggest("run ", swarmctl("backup disable"), " on the cluster that no longer serves")
        yield build_gap("successor", other, text, remedy)
    try:
        key = read_master_key(view, settings)
    except FailedPrecondition:  # The coverage of the state reports this.
        return
    credentials = {variable: read_secret_text(view, name) for variable, name in settings.secrets.items()}
    if derive_kit_digest(key, settings.to, credentials) != settings.kit_digest:
        text = "the recovery kit is outdated, because the storage credentials or the destination changed"
        yield build_gap("kit", CLUSTER, text, suggest("run ", _ENABLE_AGAIN, ", and store the new kit"))
