"""Derives marks for deployments, rollbacks, canary steps, and scaling from changes to a service.

Every manager derives the same marks from the store's events, so none is lost in a leader change. A mark contains no
name or image, because a service can move to a stack whose users may not see its earlier specs.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Iterable, Iterator

import msgspec

from swarmbus.kit.messages.metrics_history import MetricsMark
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.states import ROLLBACK_STATES
from swarmbus.kit.model.workloads.scaling import get_canary_status, get_desired_replicas

MARKS_MAX = 100
"""The maximum number of marks of one service. Beyond it, marks that are old and close to another one are removed."""
RECENT_S = 600.0

_Row = tuple[float, str, str]
_decode_rows = msgspec.msgpack.Decoder(list[_Row]).decode


def derive_marks(old: Service | None, new: Service) -> list[MetricsMark]:
    """Return the marks for one write of a service."""
    changes = [("deploy", "created")] if old is None else _describe_changes(old, new)
    return [MetricsMark(at=new.meta.updated_at, kind=kind, text=text) for kind, text in changes]


def _describe_changes(old: Service, new: Service) -> Iterator[tuple[str, str]]:
    was, canary = get_canary_status(old), get_canary_status(new)
    is_rollback = new.update_status is not None and new.update_status.state in ROLLBACK_STATES
    if new.spec_version != old.spec_version and new.spec.task != old.spec.task:
        if is_rollback or new.spec_version == old.previous_spec_version:
            yield "rollback", f"rolled back to version {new.spec_version}"
        else:
            yield "deploy", f"deployed version {new.spec_version}"
    elif was is not None and canary is None and not is_rollback:
        yield "canary", "canary promoted"
    if canary is not None and canary.started_at and (was is None or not was.started_at or was.step != canary.step):
        yield "canary", f"canary at {canary.percent:g}%"
    if isinstance(old.spec.mode, Replicated) and isinstance(new.spec.mode, Replicated):
        before, after = get_desired_replicas(old), get_desired_replicas(new)
        if before != after:
            yield "scale", f"scaled from {before} to {after}"


def unpack_marks(packed: bytes) -> list[MetricsMark]:
    """Return packed marks, or none if they can't be decoded."""
    try:
        rows = _decode_rows(zlib.decompress(packed)) if packed else ()
    except msgspec.DecodeError, UnicodeDecodeError, zlib.error:
        return []
    return [MetricsMark(at=at, kind=kind, text=text) for at, kind, text in rows]


def add_marks(packed: bytes, marks: Iterable[MetricsMark], not_before: float) -> bytes:
    """Return packed marks with these added, without duplicates, oldest first."""
    rows = {(mark.at, mark.kind, mark.text) for mark in (*unpack_marks(packed), *marks)}
    retained = sorted(row for row in rows if row[0] >= not_before)
    while len(retained) > MARKS_MAX:
        retained.remove(_find_least_useful(retained))
    return zlib.compress(msgspec.msgpack.encode(retained))


def _find_least_useful(rows: list[_Row]) -> _Row:
    """Return the mark to remove.

    It is of the most frequent kind, so that autoscaling can't displace deployments. It is also the mark whose removal
    leaves the smallest gap relative to its age, because a chart of a longer period has a lower resolution.
    """
    ((kind, _),) = Counter(row[1] for row in rows).most_common(1)
    newest = rows[-1][0]
    alike = [row for row in rows if row[1] == kind]
    gaps = [
        ((later[0] - earlier[0]) / (newest - row[0] + RECENT_S), row)
        for earlier, row, later in zip(alike, alike[1:], alike[2:], strict=False)
    ]
    return min(gaps)[1] if gaps else rows[0]
