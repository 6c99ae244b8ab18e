"""Chooses the node and the memory limit of a build, and orders the builds that wait. Does no I/O."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from swarmbus.features.applications.cluster_builds.messages import BuildNeeds, BuildStatus
from swarmbus.kit.errors import ResourceExhausted
from swarmbus.kit.model.liveness import is_node_ready, is_node_up
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.states import Availability, Role
from swarmbus.kit.model.syntax.value_parsing import format_size
from swarmbus.kit.model.typed_data.node_reports import has_capability
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints

BUILDER_LABEL: Final = "builder"
MEMORY_MARGIN: Final = 256 << 20
MEMORY_MIN: Final = 512 << 20
MEMORY_AMPLE: Final = 2 << 30
"""Nodes with this much memory count as equal, so that a stack returns to the node that has its cache."""
ABANDONED_S: Final = 10.0
WAITING_PER_USER_MAX: Final = 32
BUILD_REQUIREMENTS: Final = (
    "a node can build if it can confine native processes, and has e2fsprogs, loop devices, and the cpu, memory, and "
    "pids cgroup controllers"
)


class Candidate(NamedTuple):
    node: Node
    available_bytes: int | None
    """None if the node has no current measurement."""
    is_busy: bool = False
    is_disk_low: bool = False

    @property
    def safe_bytes(self) -> int:
        return max(0, (self.available_bytes or 0) - MEMORY_MARGIN) >> 20 << 20


class Assignment(NamedTuple):
    node: Node
    memory_bytes: int


def choose_node(candidates: Sequence[Candidate], needs: BuildNeeds) -> Assignment | BuildStatus:
    """Return the node for a build, or the reason that there is none."""
    for accepts, reason in _list_requirements(needs):
        if not (candidates := [each for each in candidates if accepts(each.node)]):
            return BuildStatus(unsupported=reason)
    if not (ready := [each for each in candidates if is_node_up(each.node)]):
        return BuildStatus(unsupported=f"node {candidates[0].node.name} is down", is_temporary=True)
    ready = [x if is_node_ready(x.node) else x._replace(available_bytes=None) for x in ready]
    wanted = needs.memory or MEMORY_MIN
    possible = [each for each in ready if each.is_busy or each.available_bytes is None or each.safe_bytes >= wanted]
    if not possible:
        best = max(ready, key=lambda each: each.safe_bytes)
        need = f"{'--build-memory is' if needs.memory else 'a build needs'} {format_size(wanted)}"
        reason = f"{need}, but only {format_size(best.safe_bytes)} of memory is safe to use on node {best.node.name}"
        return BuildStatus(unsupported=reason, is_temporary=True)
    possible = [each for each in possible if _is_builder(each.node)] or possible
    if not (free := [each for each in possible if not each.is_busy and each.available_bytes is not None]):
        state = "is busy with another build" if possible[0].is_busy else "has not yet reported its available memory"
        return BuildStatus(waits_for=f"node {possible[0].node.name} {state}")

    def rank(each: Candidate) -> tuple[bool, int, int]:
        size = 0 if needs.memory else min(each.safe_bytes, MEMORY_AMPLE) // MEMORY_MIN
        return not each.is_disk_low, size, zlib.crc32(f"{needs.stack}/{each.node.id}".encode())

    best = max(free, key=rank)
    return Assignment(best.node, needs.memory or best.safe_bytes)


def _is_builder(node: Node) -> bool:
    return node.spec.annotations.labels.get(BUILDER_LABEL) == "true"


def _list_requirements(needs: BuildNeeds) -> list[tuple[Callable[[Node], bool], str]]:
    constraints = parse_constraints(needs.constraints)
    return [
        (lambda node: has_capability(node, NodeCapability.BUILDS), BUILD_REQUIREMENTS),
        (
            lambda node: not needs.architectures or node.description.platform.architecture in needs.architectures,
            f"no node that supports builds has the architecture {' or '.join(needs.architectures)}",
        ),
        (
            lambda node: _is_builder(node) or satisfies_all_constraints(node, constraints),
            f"the node must satisfy the application's constraints, or have the label {BUILDER_LABEL}=true",
        ),
        (
            lambda node: not needs.is_trusted or _is_builder(node) or node.role is Role.MANAGER,
            f"an application that only admins can change needs a manager, or a node with the label {BUILDER_LABEL}=true",
        ),
        (
            lambda node: (
                node.spec.availability is Availability.ACTIVE
                and node.spec.annotations.labels.get(BUILDER_LABEL) != "false"
            ),
            f"every suitable node is paused, is drained, or has the label {BUILDER_LABEL}=false",
        ),
    ]


class BuildKey(NamedTuple):
    owner: str
    ticket: str


class BuildQueue:
    """The waiting builds, in order of arrival. When one starts, the others of its user or stack move to the back."""

    def __init__(self) -> None:
        self._waiting: dict[BuildKey, tuple[BuildNeeds, float]] = {}

    def poll(
        self, key: BuildKey, needs: BuildNeeds, candidates: Sequence[Candidate], now: float
    ) -> Assignment | BuildStatus:
        """Like ``choose_node``, but leave to earlier builds the nodes that they can use."""
        waiting = self._waiting = {x: entry for x, entry in self._waiting.items() if now - entry[1] < ABANDONED_S}
        if key not in waiting and sum(each.owner == key.owner for each in waiting) >= WAITING_PER_USER_MAX:
            raise ResourceExhausted(f"you already have {WAITING_PER_USER_MAX} waiting builds: try again later")
        waiting[key] = needs, now
        for other, (earlier, _) in waiting.items():
            if other == key:
                break
            if isinstance(taken := choose_node(candidates, earlier), Assignment):
                candidates = [x._replace(is_busy=True) if x.node is taken.node else x for x in candidates]
        choice = choose_node(candidates, needs)
        if isinstance(choice, Assignment):
            for other, (later, _) in tuple(waiting.items()):
                if later.stack == needs.stack or (key.owner and other.owner == key.owner):
                    waiting[other] = waiting.pop(other)
        if isinstance(choice, Assignment) or choice.unsupported:
            self.remove(key)
        return choice

    def remove(self, key: BuildKey) -> None:
        self._waiting.pop(key, None)
