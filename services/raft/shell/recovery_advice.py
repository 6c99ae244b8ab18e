"""Advises on recovering from a lost quorum: which manager to recover from, and which data is at risk."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.raft.core.members import quorum_size
from swarmbus.raft.shell.inspection import MemberAddress, MemberLogPosition
from swarmbus.raft.shell.recovery import FORCED


class QuorumRecoveryAdvice(FrozenStruct):
    go_on_with: MemberAddress
    state_dir: str
    was_forced: bool
    """Whether the manager has already forced a new cluster.

    If so, its ``forced`` file must be removed before it can force another.
    """
    looked_at: tuple[MemberAddress, ...]
    missing: tuple[MemberAddress, ...]
    """Managers whose files weren't inspected. One of them may be more up to date."""
    whole: bool
    """Whether a quorum of managers was inspected. If so, the most up-to-date one has every acknowledged write."""


def compute_recovery_advice(positions: Sequence[MemberLogPosition]) -> QuorumRecoveryAdvice:
    """Compare the managers' files. Raises FailedPrecondition if none of them belongs to a member.

    The most up-to-date log (Raft §5.4.1) determines the membership. A manager that isn't in it was removed or belongs
    to another cluster.
    """
    members = [position for position in positions if position.manager is not None]
    if not members:
        raise FailedPrecondition(
            "none of these directories belongs to a manager: the nodes never joined, or were removed"
        )
    best = max(members, key=lambda position: (position.forced_count, position.last_term, position.last_index))
    assert best.manager is not None
    current = [position for position in members if position.forced_count == best.forced_count]
    seen = {position.manager.node_id for position in current if position.manager is not None}
    inspected = tuple(member for member in best.members if member.node_id in seen)
    return QuorumRecoveryAdvice(
        go_on_with=best.manager,
        state_dir=best.directory,
        was_forced=best.was_forced,
        looked_at=inspected,
        missing=tuple(member for member in best.members if member.node_id not in seen),
        whole=len(inspected) >= quorum_size(len(best.members)),
    )


def format_recovery_advice(advice: QuorumRecoveryAdvice, positions: Sequence[MemberLogPosition]) -> str:
    chosen = advice.go_on_with
    lines = [
        f"{position.manager or 'not a member'} ({position.directory}): last entry {position.last_index}"
        f" of term {position.last_term}, version {position.version}"
        for position in positions
    ]
    others = [str(member) for member in (*advice.looked_at, *advice.missing) if member != chosen]
    if not others:
        return "\n".join([*lines, "", f"{chosen} is the only manager: start it as usual. There is nothing to recover."])
    compared = "its log is the most up to date" if len(positions) > 1 else "no other manager was inspected"
    lines += ["", f"Recover from {chosen}: {compared}."]
    if advice.whole:
        lines += [
            "A quorum of managers was inspected, so every acknowledged write is in that log.",
            "If these managers can still run, start them as usual. They will find each other, and you can skip "
            "the steps below.",
        ]
    else:
        lines.append(
            f"Only {len(advice.looked_at)} of {len(advice.looked_at) + len(advice.missing)} managers were "
            "inspected. Another one may be more up to date, and any writes that only it has are lost if you "
            "continue without it. If the disk of one of these managers is still readable, run `supervisor raft "
            "status --json` on it and pass the output with --other:"
        )
        lines += [f"  {member}" for member in advice.missing]
    lines += [
        "",
        "1. Stop the other managers that you can reach:",
        *(f"     {other}" for other in others),
    ]
    lines += [
        f"2. Stop {chosen.node_id} and start it once with --force-new-cluster:",
        *(
            [f"     rm {shlex.quote(f'{advice.state_dir}/raft/{FORCED}')}   # otherwise the flag has no effect"]
            if advice.was_forced
            else []
        ),
        f"     supervisor up --state-dir {shlex.quote(advice.state_dir)} --force-new-cluster",
        "3. On each other manager that still has its disk, move the raft directory aside and start the node as "
        "usual. It rejoins with the same identity:",
        "     supervisor down --state-dir DIR; mv DIR/raft DIR/raft.old; supervisor up --state-dir DIR",
        "   To replace managers that are gone, join new ones with the manager token, and remove the old nodes:",
        "     swarmctl cluster join-token manager; swarmctl node rm NODE",
    ]
    return "\n".join(lines)
