"""Groups a repository's snapshots into branches, and decides which branch a backup continues. This module does no I/O.

A branch is a sequence of snapshots in which each has the data of the one before it, plus later changes. A volume stores
bookmarks of its last backups. If no bookmark names the head of a branch, the next backup starts a branch.

A branch is open until a snapshot of another branch supersedes its head, which happens after a restore or at the user's
request. It reopens if it gets a new head. Several open branches are a conflict.

Invariant: writers need no lock. If two append to the same head, ``group_branches`` separates their snapshots.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from math import inf
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from swarmbus.features.volume_backups.records import INSTANT_TAG_PREFIX, SERIES_TAG_PREFIX, STARTED_TAG_PREFIX
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.value import Value

TOKEN_LENGTH: Final = 12
FIRST_BRANCH: Final = "0" * TOKEN_LENGTH
"""The branch of the snapshots of 0.4.0 and earlier, which have no lineage, and of those that continue them."""
_LATE_BRANCH: Final = "f" * TOKEN_LENGTH
"""The branch of the snapshots without a lineage that were stored after ``FIRST_BRANCH`` was continued."""
_TAG_PREFIX: Final = "swarmbus-lineage-"
_BOOKMARKS_MAX: Final = 8
_NO_TOKEN: Final = "e" * TOKEN_LENGTH
_RESTORED_FROM: Final = {False: "restored-from-user", True: "restored-from-cluster"}
Token = Annotated[str, Meta(pattern=r"\A[0-9a-f]{12}\Z")]


class Lineage(Value):
    """A snapshot's position in the history of its volume."""

    token: str
    """Identifies the snapshot. Unlike restic's ID, it is known before the upload."""
    branch: str
    number: int = 0
    """One more than the number of the previous snapshot, so that their order doesn't depend on a clock."""
    previous: str = ""
    """The token of the previous snapshot."""
    parent_branch: str = ""
    forked_at: float = 0.0
    """The time of the last snapshot that the branch shares with its parent, or with an earlier release."""
    started_at: float = 0.0
    """When the branch got its first snapshot, or 0 in that snapshot."""
    supersedes: str = ""
    """The tokens of the heads of closed branches, joined by ``+``."""
    is_empty: bool = False
    was_emptied: bool = False
    """Whether emptying the volume has already started a branch. Some applications empty theirs regularly."""

    def format_tags(self) -> tuple[str, ...]:
        return tuple(f"{_TAG_PREFIX}{name}={value}" for name, value in msgspec.structs.asdict(self).items() if value)


class SnapshotSummary(Struct, frozen=True):
    total_bytes_processed: int = 0
    backup_end: str = ""


class Snapshot(Struct, frozen=True):
    """A snapshot as restic lists it."""

    id: str
    time: str
    hostname: str = ""
    tags: tuple[str, ...] | None = None
    original: str | None = None
    """The snapshot's ID before its tags were changed. restic assigns a new ID when tags change."""
    summary: SnapshotSummary | None = None

    @property
    def size_bytes(self) -> int:
        """The total size of the files, or 0 if a restic before 0.17 wrote or listed the snapshot."""
        return 0 if self.summary is None else self.summary.total_bytes_processed

    @property
    def created_at(self) -> float:
        """The time of the data."""
        instant = find_tag_value(self.tags or (), INSTANT_TAG_PREFIX)
        return float(instant) if instant else datetime.fromisoformat(self.time).timestamp()

    @property
    def finished_at(self) -> float:
        """The time at which restic had read the last file, or 0 before restic 0.17."""
        end = self.summary and self.summary.backup_end
        return datetime.fromisoformat(end).timestamp() if end else 0.0

    @property
    def started_at(self) -> float | None:
        """The time before which a consistent copy is a leftover, or None for a snapshot of an earlier release."""
        text = find_tag_value(self.tags or (), STARTED_TAG_PREFIX)
        return float(text) if text else None

    @property
    def series(self) -> str:
        """The snapshot's volume, if several share the repository. Each series has its own branches."""
        return find_tag_value(self.tags or (), SERIES_TAG_PREFIX)

    @property
    def lineage(self) -> Lineage:
        """The position that the writer recorded. ``group_branches`` can assign another branch."""
        tags = (each.removeprefix(_TAG_PREFIX) for each in self.tags or () if each.startswith(_TAG_PREFIX))
        with suppress(msgspec.ValidationError):
            return msgspec.convert(parse_assignments(tags), Lineage, strict=False)
        return Lineage(token=(self.original or self.id)[:TOKEN_LENGTH], branch=FIRST_BRANCH)


class Branch(Value):
    """One line of a volume's history."""

    id: str
    snapshots: tuple[Snapshot, ...]
    """Oldest first, and never empty."""
    parent: str
    """The ID of the branch that this one descends from, or empty if its data is unrelated."""
    forked_at: float
    """The time of the last snapshot that the branch shares with its parent, or 0."""
    started_at: float
    """When the branch got its first snapshot, which may have been deleted since."""
    is_open: bool

    @property
    def head(self) -> Snapshot:
        return self.snapshots[-1]


class Bookmark(Value):
    """A snapshot that a volume's data descends from. It is stored before the upload, so the snapshot may not exist."""

    destination: str
    token: Token
    branch: Token
    number: Annotated[int, Meta(ge=0, lt=1 << 48)]
    at: float
    supersedes: tuple[Token, ...] = ()
    """After a restore, the heads that the user has chosen this snapshot over."""


def find_tag_value(tags: Iterable[str], prefix: str) -> str:
    return next((each.removeprefix(prefix) for each in tags if each.startswith(prefix)), "")


def group_branches(snapshots: Iterable[Snapshot]) -> list[Branch]:
    """Return the branches of the complete snapshots of one series, ordered by the time of their heads."""
    # An interrupted change of tags can leave a snapshot twice, so index them by token.
    by_token = {each.lineage.token: each for each in snapshots}
    lineages = [each.lineage for each in by_token.values()]
    positions = Counter((each.branch, each.number) for each in lineages)
    continued = {(each.branch, each.previous) for each in lineages}
    adopted_at = min((each.forked_at for each in lineages if each.branch == FIRST_BRANCH and each.number), default=inf)
    members = defaultdict[str, list[Lineage]](list)
    for each in lineages:
        placed = each
        if not each.number:
            if by_token[each.token].created_at > adopted_at:
                placed = replace(each, branch=_LATE_BRANCH)
        elif positions[each.branch, each.number] > 1 and (each.branch, each.token) not in continued:
            shared_at = by_token[each.previous].created_at if each.previous in by_token else 0.0
            placed = replace(each, branch=each.token, parent_branch=each.branch, forked_at=shared_at, started_at=0.0)
        members[placed.branch].append(placed)
    closed = {token for each in lineages for token in (each.previous, *each.supersedes.split("+"))}
    branches = []
    for branch_id, line in members.items():
        line.sort(key=lambda each: (each.number, by_token[each.token].created_at))
        branches.append(
            Branch(
                id=branch_id,
                snapshots=tuple(by_token[each.token] for each in line),
                parent=line[-1].parent_branch,
                forked_at=line[-1].forked_at if line[-1].parent_branch else 0.0,
                started_at=line[-1].started_at or by_token[line[0].token].created_at,
                is_open=line[-1].token not in closed,
            )
        )
    return sorted(branches, key=lambda each: each.head.created_at)


def list_open_branches(snapshots: Iterable[Snapshot], until: float = inf) -> list[Branch]:
    """Return the branches of one series that were open at a time. A restore is ambiguous if there are several."""
    return [each for each in group_branches(x for x in snapshots if x.created_at <= until) if each.is_open]


def plan_backup(
    branches: Sequence[Branch],
    bookmarks: Sequence[Bookmark],
    token: str,
    now: float,
    *,
    destination: str,
    is_empty: bool,
    was_empty: bool,
    may_adopt: bool,
    supersedes_all: bool,
) -> tuple[Lineage, tuple[Bookmark, ...]]:
    """Return the lineage of a new snapshot, and the bookmarks to store with the volume before the upload.

    ``bookmarks`` are newest first, and ``token`` is random. With ``may_adopt``, a volume that has no bookmark for the
    repository continues the snapshots of an earlier release. ``was_empty`` means that the last of those is empty.
    """
    base, branch = _find_base(branches, bookmarks)
    if base is None and may_adopt and len(branches) == 1 and not branches[0].head.lineage.number:
        base, branch = _build_bookmark(branches[0], branches[0].head, destination), branches[0]
    lineage = Lineage(token=token, branch=token, number=1, is_empty=is_empty)
    if base is not None and branch is not None:
        head = branch.head.lineage
        source = next((each.lineage for each in branch.snapshots if each.lineage.token == base.token), head)
        # An emptied volume still has its bookmarks, but none of the data.
        is_emptied = is_empty and not (source.is_empty or was_empty or base.supersedes)
        lineage = replace(lineage, was_emptied=is_emptied or source.was_emptied)
        if not is_emptied or source.was_emptied:
            lineage = replace(lineage, number=base.number + 1, previous=base.token)
            # The bookmark is ahead if the newest snapshots were deleted from the repository.
            if (base.token == head.token or base.number > head.number) and branch.id != _LATE_BRANCH:
                adopted_at = head.forked_at if head.number else branch.head.created_at
                forked_at = adopted_at if branch.id == FIRST_BRANCH else branch.forked_at
                lineage = replace(
                    lineage,
                    branch=branch.id,
                    parent_branch=branch.parent,
                    forked_at=forked_at,
                    started_at=branch.started_at,
                )
            else:
                lineage = replace(lineage, parent_branch=branch.id, forked_at=base.at)
    # Repeat the heads that are already closed, because retention deletes the snapshot that closed them.
    chosen_over = () if base is None else base.supersedes
    heads = ((each.head.lineage.token, each.is_open) for each in branches if each.id != lineage.branch)
    closed = (each for each, is_open in heads if supersedes_all or not is_open or each in chosen_over)
    new = Bookmark(destination=destination, token=token, branch=lineage.branch, number=lineage.number, at=now)
    retained = (
        *(() if base is None else (base,)),
        *(x for x in bookmarks if x.destination != destination and x != base),
    )
    return replace(lineage, supersedes="+".join(closed)), (new, *retained)[:_BOOKMARKS_MAX]


def bookmark_restore(branches: Sequence[Branch], restored: Snapshot, destination: str) -> Bookmark:
    """Return the bookmark of a restored volume, whose next backup closes the branches that are open now."""
    token = restored.lineage.token
    branch = next(each for each in branches if any(x.lineage.token == token for x in each.snapshots))
    heads = tuple(each.head.lineage.token for each in branches if each.is_open)
    return replace(_build_bookmark(branch, restored, destination), supersedes=heads)


def mark_restore(now: float, *, is_cluster: bool) -> Bookmark:
    """Return a bookmark that reports a restore to the volume's other job. ``is_cluster`` describes the source."""
    return Bookmark(destination=_RESTORED_FROM[is_cluster], token=_NO_TOKEN, branch=_NO_TOKEN, number=0, at=now)


def is_restored_from_other_job(
    snapshots: Sequence[Snapshot], bookmarks: Sequence[Bookmark], *, is_cluster: bool
) -> bool:
    """Return whether the user has chosen a backup of the volume's other job over all of these snapshots."""
    times = (each.at for each in bookmarks if each.destination == _RESTORED_FROM[not is_cluster])
    return max(times, default=0.0) > max((each.created_at for each in snapshots), default=inf)


def _build_bookmark(branch: Branch, snapshot: Snapshot, destination: str) -> Bookmark:
    token, number = snapshot.lineage.token, snapshot.lineage.number
    return Bookmark(destination=destination, token=token, branch=branch.id, number=number, at=snapshot.created_at)


def _find_base(branches: Sequence[Branch], bookmarks: Sequence[Bookmark]) -> tuple[Bookmark | None, Branch | None]:
    """Return the newest bookmark whose snapshot exists, or else whose branch does, together with that branch."""
    stored = {each.lineage.token: (branch, each) for branch in branches for each in branch.snapshots}
    for bookmark in bookmarks:
        if bookmark.token in stored:
            branch, snapshot = stored[bookmark.token]
            found = _build_bookmark(branch, snapshot, bookmark.destination)
            return replace(found, supersedes=bookmark.supersedes), branch
    return next(((x, branch) for x in bookmarks for branch in branches if branch.id == x.branch), (None, None))
