"""Selects the cluster and the state to recover from those at a destination.

Every node that runs a backup has the data key, and can add snapshots. The leader therefore signs whatever a selection
depends on with the master key, which no task has.
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from math import inf
from typing import Final

import msgspec

from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.model.syntax.json_decoding import decode_json_or_none
from swarmbus.kit.model.syntax.time_format import format_timestamp
from swarmbus.kit.model.value import Value

INACTIVE_S: Final = 86400.0
"""A running cluster uploads its state more often than this."""
_SIGNATURE_BYTES: Final = 32


class SignedRecord(Value, tag=True):
    """A record at the destination. The names of a subclass and of its fields are stored, so they can't change."""

    cluster_id: str


class CatalogEntry(SignedRecord):
    started_at: float
    """The time of the cluster's first state."""
    predecessors: tuple[str, ...] = ()
    """The IDs of the clusters that it was recovered from, directly or not."""


class StateStamp(SignedRecord):
    at: float


class StateDetails(SignedRecord):
    """The facts that the leader derived from the tasks, which a state doesn't include."""

    at: float
    current_images: tuple[str, ...] = ()
    rollback_images: tuple[str, ...] = ()
    unavailable: tuple[str, ...] = ()
    """The IDs of the services that had no working task."""

    @property
    def images(self) -> tuple[str, ...]:
        return (*self.current_images, *self.rollback_images)


class StateVersion(Value):
    """One saved state of a cluster."""

    snapshot_id: str
    at: float


class SavedCluster(Value):
    """A cluster that has written to the destination."""

    id: str
    started_at: float
    predecessors: tuple[str, ...] = ()
    states: tuple[StateVersion, ...] = ()
    """Oldest first."""
    warnings: tuple[str, ...] = ()
    data_at: float = 0.0
    """The time of its newest copy of a volume or a database. A cluster that changes only data uploads few states."""
    forked_at: float = inf
    """The time after which it lacks the data of its predecessor, although the user didn't select an earlier time."""

    @property
    def written_at(self) -> float:
        return self.states[-1].at if self.states else self.started_at

    @property
    def active_at(self) -> float:
        return max(self.written_at, self.data_at)


def sign_record(record: SignedRecord, master_key: str) -> bytes:
    content = msgspec.json.encode(record)
    return _compute_signature(content, master_key) + content


def verify_record[RecordT: SignedRecord](kind: type[RecordT], signed: bytes, master_key: str) -> RecordT | None:
    """Return a signed record, or None if it is forged or of another kind."""
    signature, content = signed[:_SIGNATURE_BYTES], signed[_SIGNATURE_BYTES:]
    if not hmac.compare_digest(signature, _compute_signature(content, master_key)):
        return None
    return decode_json_or_none(content, kind)


def decode_unverified_entry(signed: bytes) -> CatalogEntry | None:
    """Decode a catalog entry without the master key. The result can justify a rejection, but never a selection."""
    return decode_json_or_none(signed[_SIGNATURE_BYTES:], CatalogEntry)


def _compute_signature(content: bytes, master_key: str) -> bytes:
    return hmac.digest(master_key.encode(), b"swarmbus signed record\0" + content, "sha256")


def select_cluster(clusters: Sequence[SavedCluster], *, at: float | None, cluster_id: str = "") -> SavedCluster:
    """Return the cluster with an ID or ID prefix, or else the one that served last, or at ``at``.

    Raises NotFound, or FailedPrecondition if the user must choose.
    """
    if not clusters:
        raise NotFound("the destination has no cluster backups: if they were moved, set their location with --from")
    if cluster_id:
        matches = [each for each in clusters if each.id.startswith(cluster_id)]
        if len(matches) != 1:
            raise _build_choice_error(f"{cluster_id!r} does not identify one cluster at the destination", clusters)
        return matches[0]
    started = [each for each in clusters if at is None or each.started_at <= at]
    if not started:
        raise _build_range_error(at or 0.0, clusters)
    # A recovered cluster is newer than its predecessors, whatever their clocks show.
    replaced = {*each.predecessors for each in started}
    newest = max(started, key=lambda each: (each.id not in replaced, each.started_at, each.id))
    until = newest.active_at if at is None else min(at, newest.active_at)
    since = max(min(newest.started_at, newest.forked_at), until - INACTIVE_S)
    for other in started:
        # Data that the newest cluster lacks needs a choice, however old it is.
        has_other_data = min(other.data_at, until) > newest.forked_at
        if other is not newest and (has_other_data or other.active_at > since):
            raise _build_choice_error("several clusters have written to the destination at the same time", started)
    if not newest.states:
        raise _build_choice_error(f"the state of the newest cluster, {newest.id}, is missing", started)
    return newest


def list_candidate_states(cluster: SavedCluster, at: float | None) -> list[StateVersion]:
    """Return the states up to a time, newest first. Raises NotFound with the available range if there is none."""
    if not cluster.states:
        raise NotFound(f"the destination has no state of cluster {cluster.id}")
    if at is not None and at < cluster.states[0].at:
        raise _build_range_error(at, (cluster,))
    return [each for each in reversed(cluster.states) if at is None or each.at <= at]


def _format_range(cluster: SavedCluster) -> str:
    if not cluster.states:
        return "no backups"
    # Timestamps are truncated to seconds, and the first one must be valid for --at.
    first = cluster.states[0].at + 1
    return f"backups from {format_timestamp(first)} to {format_timestamp(max(first, cluster.active_at))}"


def _build_range_error(at: float, clusters: Sequence[SavedCluster]) -> NotFound:
    ranges = "; ".join(f"cluster {each.id} has {_format_range(each)}" for each in clusters)
    return NotFound(f"there is no backup from {format_timestamp(at)} or earlier: {ranges}")


def _build_choice_error(reason: str, clusters: Sequence[SavedCluster]) -> FailedPrecondition:
    error = FailedPrecondition(f"{reason}: select a cluster with --cluster")
    for each in sorted(clusters, key=lambda each: each.started_at, reverse=True):
        origin = f", recovered from {each.predecessors[0]}" if each.predecessors else ""
        error.add_note(f"--cluster {each.id} has {_format_range(each)}{origin}")
    return error
