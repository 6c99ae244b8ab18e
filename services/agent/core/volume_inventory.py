"""Tracks the local volumes to report to the leader: those found on the node, and those removed from it. Does no I/O.

Volumes are stored in locations: the node's own volume directory, or a container engine. Each scan lists all volumes in
one location (``VolumeScanResult``), along with an ID for the underlying disk or engine instance. A volume that disappears counts
as removed only if that ID is unchanged. If the ID has changed, the volume's disk may merely be unmounted.

Invariant: small changes to a volume's size or last write time aren't reported, because each report is a write to the
cluster's store.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from msgspec.structs import replace

from swarmbus.agent.core.task_bundle import NodeFacts, build_template_scope
from swarmbus.agent.core.templates import TemplateError, render_mount_source
from swarmbus.kit.messages.session import ReportVolumes, VolumePin
from swarmbus.kit.model.ids import SessionId
from swarmbus.kit.model.objects import SpecVersion, Task
from swarmbus.kit.model.storage.local_volumes import (
    VOLUMES_MAX,
    HeldVolume,
    VolumeKey,
    find_local_volume_mounts,
    get_source_engine,
    get_volume_key,
)
from swarmbus.kit.model.validation.template_limits import mount_source_template_limits
from swarmbus.kit.model.value import Value

SIZE_STEP_BYTES = 1 << 20
"""A change in a volume's size is reported only if it exceeds both this value and a quarter of the previous size."""
TIME_STEP_S = 86_400.0
NOTES_MAX = 2 * VOLUMES_MAX


class ScannedVolume(Value):
    """A volume that a scan found."""

    name: str
    mark: str
    """An opaque value that distinguishes this volume from a later one with the same name."""
    made_at: float
    on_own_disk: bool = False
    """Whether a dedicated disk is mounted at the volume's path."""
    inode: int = 0
    """The inode number of the directory that has the data, or 0 if unknown. It changes if a disk is unmounted."""
    is_empty: bool | None = None
    """Whether the volume has no files, or None if its directory can't be inspected."""


class VolumeScanResult(Value):
    """The result of scanning one storage location: the node's volume directory or a container engine."""

    engine: str = ""
    location_id: str = ""
    """Identifies the disk, or the running instance of the container engine. Empty if the scan failed."""
    found: tuple[ScannedVolume, ...] = ()
    unreadable: tuple[str, ...] = ()
    """Names of volumes that exist but can't be read."""


class LocalVolumeRecord(Value):
    """The recorded state of a volume. It is stored on disk so that it survives a restart."""

    held: HeldVolume
    mark: str
    on_own_disk: bool = False
    inode: int = 0
    has_data: bool = False
    """Whether an empty volume with another mark or inode is ignored, because it would be mistaken for this one."""
    is_superseded: bool = False
    """Whether the leader last reported that another node has the pinned copy.

    It also applies to a later copy of the same name, because the leader may never apply that restore or move.
    """


class LocalVolumeInventory:
    def __init__(self, notes: Iterable[LocalVolumeRecord] = ()) -> None:
        """``notes`` are the volume records that a previous agent process saved.

        They provide each volume's age and size, but don't prove that the volume still exists.
        """
        self._notes = {get_volume_key(note.held): note for note in notes}
        self._present: dict[VolumeKey, None] = {}
        self._location_ids: dict[str, str] = {}
        """The ``Listing.location_id`` from the last successful scan, keyed by engine."""
        self._scanned_engines: dict[str, None] = {}
        """Engines whose last scan succeeded."""
        self._removed: dict[VolumeKey, HeldVolume] = {}
        self._unrequested: set[VolumeKey] = set()
        """The volumes in ``_removed`` that disappeared without a request from the leader."""

    def apply(self, listing: VolumeScanResult) -> None:
        before = {key: None for key in self._present if key.engine == listing.engine}
        if not listing.location_id:
            self._scanned_engines.pop(listing.engine, None)
            return
        is_same = self._location_ids.get(listing.engine) == listing.location_id
        self._location_ids[listing.engine] = listing.location_id
        self._scanned_engines[listing.engine] = None
        for key in before:
            del self._present[key]
        unreadable = set(listing.unreadable)
        for found in listing.found:
            key = VolumeKey(engine=listing.engine, name=found.name)
            note = self._notes.get(key)
            if note is not None and note.on_own_disk and not found.on_own_disk:
                # The volume's dedicated disk is unmounted, so the scan found only the empty mount point.
                unreadable.add(found.name)
                continue
            if (
                note
                and note.has_data
                and _may_be_empty_replacement(note, found, was_absent=is_same and key not in before)
            ):
                if not listing.engine or note.mark == found.mark:
                    unreadable.add(found.name)  # Nothing proves a deletion, so this may be an empty mount point.
                continue
            if note is None or note.mark != found.mark:
                # The leader distinguishes copies by this time, but a move preserves the times of a directory.
                # Without a later time, a volume that moves back looks like the old copy that it replaces, and a
                # restored cluster marks the current data as old.
                made_at = max(found.made_at, note.held.made_at + 0.001) if note and note.mark else found.made_at
                held = HeldVolume(name=found.name, engine=listing.engine, made_at=made_at)
                is_superseded = note is not None and note.is_superseded
                note = LocalVolumeRecord(
                    held=held, mark=found.mark, on_own_disk=found.on_own_disk, is_superseded=is_superseded
                )
            is_known = found.is_empty is not None
            self._notes[key] = replace(note, inode=found.inode, has_data=not found.is_empty) if is_known else note
            self._present[key] = None
            self._removed.pop(key, None)
        if is_same:
            for key in before:
                if key not in self._present and key.name not in unreadable:
                    self._record_deletion(key)

    def _record_deletion(self, key: VolumeKey) -> None:
        """Record that a volume was deleted outside the cluster."""
        note = self._notes[key]
        self.remove(key)
        self._unrequested.add(key)
        if note.has_data:
            self._keep_deleted_record(key, note, has_data=True)

    def _keep_deleted_record(self, key: VolumeKey, note: LocalVolumeRecord, *, has_data: bool) -> None:
        # A new directory can get the same inode number, so the mark is no longer valid.
        self._notes[key] = LocalVolumeRecord(
            held=note.held, mark="", has_data=has_data, is_superseded=note.is_superseded
        )
        if len(self._notes) > NOTES_MAX:
            self._notes.pop(next((each for each, record in self._notes.items() if not record.mark), key), None)

    def allow_empty(self, key: VolumeKey) -> None:
        """Accept an empty volume instead of this one, until a scan finds data in it again."""
        if key in self._notes:
            self._notes[key] = replace(self._notes[key], has_data=False)

    def remove(self, key: VolumeKey) -> None:
        """Record that a volume was removed."""
        self._unrequested.discard(key)
        self._present.pop(key, None)
        note = self._notes.pop(key, None)
        held = HeldVolume(name=key.name, engine=key.engine) if note is None else note.held
        self._removed[key] = held
        if note is not None and note.is_superseded:
            self._keep_deleted_record(key, note, has_data=False)

    def find(self, key: VolumeKey) -> HeldVolume | None:
        """Return a volume if it is present."""
        return self._notes[key].held if key in self._present else None

    def is_absent(self, key: VolumeKey) -> bool:
        return key.engine in self._scanned_engines and key not in self._present

    def find_removal_blocker(self, volume: HeldVolume, mounted: Collection[VolumeKey]) -> str:
        """Return the reason that a volume can't be deleted as the leader requested.

        Returns an empty string if the volume can be deleted or is already gone.
        """
        key = get_volume_key(volume)
        if key in mounted:
            return "a task has it mounted"
        if key.engine not in self._scanned_engines:
            return "cannot check whether it exists"
        held = self.find(key)
        return (
            "it was replaced by another volume with the same name"
            if held is not None and held.made_at != volume.made_at
            else ""
        )

    def record_pin(self, pin: VolumePin) -> None:
        if (note := self._notes.get(pin.volume)) is not None:
            self._notes[pin.volume] = replace(note, is_superseded=pin.is_elsewhere)

    def record_usage(self, key: VolumeKey, *, size_bytes: int, written_at: float, is_exact: bool = False) -> None:
        """Record a volume's size and last write time. Without ``is_exact``, small changes are ignored."""
        if key not in self._present:
            return
        note = self._notes[key]
        held = note.held
        is_known = bool(held.size_bytes or held.written_at) and not is_exact
        step_bytes = max(held.size_bytes / 4, SIZE_STEP_BYTES) if is_known and held.size_bytes else 0
        if abs(size_bytes - held.size_bytes) > step_bytes:
            held = replace(held, size_bytes=size_bytes)
        if not is_known or written_at - held.written_at > TIME_STEP_S:
            held = replace(held, written_at=written_at)
        self._notes[key] = replace(note, held=held)

    @property
    def records_to_persist(self) -> tuple[LocalVolumeRecord, ...]:
        """The volume records to save for the next agent process, including those of volumes whose disk is unmounted."""
        known = sorted(self._notes.items(), key=lambda item: (item[0] not in self._present, item[0]))
        return tuple(note for _, note in known[:NOTES_MAX])

    @property
    def volumes(self) -> tuple[HeldVolume, ...]:
        return tuple(self._notes[key].held for key in sorted(self._present))

    def build_report(self, mounted: Collection[VolumeKey]) -> ReportVolumes:
        """Return the report for the leader. If there are too many volumes, the ``mounted`` ones take priority."""
        volumes, engines = self.volumes, sorted(self._scanned_engines)
        if len(volumes) > VOLUMES_MAX:
            volumes = tuple(sorted(volumes, key=lambda held: get_volume_key(held) not in mounted)[:VOLUMES_MAX])
            reported = {get_volume_key(held) for held in volumes}
            # The leader treats a volume as gone if its engine is listed without it, so a truncated list would make
            # existing volumes look missing.
            truncated = {key.engine for key in self._present if key not in reported}
            engines = [engine for engine in engines if engine not in truncated]
        removed = tuple(held for _, held in sorted(self._removed.items())[:VOLUMES_MAX])
        superseded = tuple(key for key in map(get_volume_key, volumes) if self._notes[key].is_superseded)
        return ReportVolumes(
            session_id=SessionId(""),
            engines=tuple(engines),
            volumes=volumes,
            removed=removed,
            unrequested=tuple(key for key in map(get_volume_key, removed) if key in self._unrequested),
            superseded=superseded,
        )

    def on_report_acknowledged(self, report: ReportVolumes) -> None:
        """Record that the leader has received this report."""
        for held in report.removed:
            if self._removed.get(get_volume_key(held)) == held:
                del self._removed[get_volume_key(held)]
                self._unrequested.discard(get_volume_key(held))


def _may_be_empty_replacement(note: LocalVolumeRecord, found: ScannedVolume, *, was_absent: bool) -> bool:
    if found.is_empty is None:
        return was_absent or note.mark != found.mark
    return found.is_empty and (note.mark, note.inode) != (found.mark, found.inode)


def needs_report(report: ReportVolumes, reported: ReportVolumes | None) -> bool:
    """Return whether a report must be sent to a leader that last received ``reported``."""
    if reported is None or report.removed:
        return True
    return replace(reported, removed=(), unrequested=()) != report


def mounted_volumes(task: Task, spec: SpecVersion, node: NodeFacts) -> Iterator[VolumeKey]:
    """Yield the local volumes that a task mounts or copies, using their names on this node."""
    copied = spec.task.copies
    if copied is not None:
        yield get_volume_key(copied)
    scope, budget = build_template_scope(task, spec, node), mount_source_template_limits()
    for mount in find_local_volume_mounts(spec.task):
        with suppress(TemplateError):
            yield VolumeKey(
                engine=get_source_engine(spec.task, mount.source), name=render_mount_source(mount, scope, budget)
            )
