"""Lists the dispatcher's control loops in the order in which they run.

One run through all the loops is called a pass. Each loop sees the decisions that earlier loops made in the same pass.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar

from swarmbus.dispatcher.core.allocator.allocate import Allocator
from swarmbus.dispatcher.core.allocator.networks import IngressNetworkLoop
from swarmbus.dispatcher.core.allocator.volumes import ClusterVolumeLoop
from swarmbus.dispatcher.core.autoscaling.loop import AutoscaleLoop
from swarmbus.dispatcher.core.canary.loop import CanaryLoop
from swarmbus.dispatcher.core.leases.loop import LeaseLoop
from swarmbus.dispatcher.core.local_volumes.bind_directories import BindDirectoryLoop
from swarmbus.dispatcher.core.local_volumes.pinning import VolumePinningLoop
from swarmbus.dispatcher.core.migrations.operator_records import OperatorRecordMigration
from swarmbus.dispatcher.core.orchestrator.constraint_enforcer import ConstraintEnforcer
from swarmbus.dispatcher.core.orchestrator.global_mode import GlobalServiceLoop
from swarmbus.dispatcher.core.orchestrator.jobs import CronScheduleLoop, JobLoop
from swarmbus.dispatcher.core.orchestrator.lost_nodes import LostNodeLoop
from swarmbus.dispatcher.core.orchestrator.one_off_tasks import OneOffCleanupLoop
from swarmbus.dispatcher.core.orchestrator.rebalance import RebalanceLoop
from swarmbus.dispatcher.core.orchestrator.rejoined_nodes import RejoinLoop
from swarmbus.dispatcher.core.orchestrator.replicated import Replicated
from swarmbus.dispatcher.core.orchestrator.restart import TaskRestartLoop
from swarmbus.dispatcher.core.orchestrator.rolling_update import RollingUpdateLoop
from swarmbus.dispatcher.core.orchestrator.stack_expiry import StackExpiryLoop
from swarmbus.dispatcher.core.orchestrator.task_reaper import TaskReaper
from swarmbus.dispatcher.core.orchestrator.version_gc import SecretConfigVersionCollector, SpecVersionCollector
from swarmbus.dispatcher.core.permissions.exposed_volumes import ExposedVolumeLoop
from swarmbus.dispatcher.core.permissions.operator_volumes import OperatorVolumeLoop
from swarmbus.dispatcher.core.permissions.reserved_hostnames import ReservedHostnamesLoop
from swarmbus.dispatcher.core.permissions.sign_ins import SignInCleanupLoop
from swarmbus.dispatcher.core.planning.control_loop import ControlLoop
from swarmbus.dispatcher.core.planning.loop_runner import ControlLoopRunner
from swarmbus.dispatcher.core.routing.uncovered_ports import UncoveredPortLoop
from swarmbus.dispatcher.core.scheduler.scheduler import Scheduler
from swarmbus.dispatcher.core.tasks.lifecycle import NewId
from swarmbus.dispatcher.core.tasks.started_versions import StartedVersionLoop
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.messages.session import ReportVolumes
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.value import FrozenStruct


class FeatureLoop(FrozenStruct):
    """A control loop that runs in each pass on the leader."""

    after: type[ControlLoop]
    """The core's loop that this one follows. Loops that follow the same one run in the order of the registry."""
    create: Callable[[NewId, VolumePinningLoop], ControlLoop]


class LoopsPart(FeaturePart, frozen=True, kw_only=True):
    """The part of a feature that adds control loops."""

    MODULE: ClassVar[str] = "loops"

    loops: tuple[FeatureLoop, ...]


def create_control_loops(new_id: NewId, first: tuple[ControlLoop, ...]) -> tuple[ControlLoop, ...]:
    """Create the control loops for one leadership term.

    The loops in ``first`` run before the others, and apply the status reports of nodes and tasks.
    """
    scheduler, pinning = Scheduler(), VolumePinningLoop(new_id)
    core_loops = (
        *first,  # Applies status reports before other loops make decisions.
        IngressNetworkLoop(),  # This loop doesn't depend on the other loops.
        StackExpiryLoop(),  # Runs early, so that later loops skip expired stacks.
        OneOffCleanupLoop(),  # Runs early, so that later loops skip the services that it removes.
        UncoveredPortLoop(),  # Runs before the allocator, which then releases the ports.
        OperatorVolumeLoop(),  # This loop doesn't depend on the other loops.
        OperatorRecordMigration(),  # This loop doesn't depend on the other loops.
        ExposedVolumeLoop(),  # This loop doesn't depend on the other loops.
        ReservedHostnamesLoop(),  # This loop doesn't depend on the other loops.
        SignInCleanupLoop(),  # This loop doesn't depend on the other loops.
        BindDirectoryLoop(),  # Records where a task ran before the task is orphaned, replaced, or deleted.
        StartedVersionLoop(),  # Records that a version ran before its tasks are deleted.
        LeaseLoop(),  # Frees the lease of a task that exited before the task is deleted.
        LostNodeLoop(pinning),  # Orphans tasks, which later loops then treat as terminated.
        pinning,  # This loop selects the node for tasks that have pinned volumes.
        RejoinLoop(pinning),  # Runs after the nodes' volume reports are written.
        Allocator(pinning),  # Runs before the orchestrators, so that the tasks they create are already allocated.
        CanaryLoop(new_id),  # Runs before the loops that replace tasks, so that a failed canary isn't restarted.
        ConstraintEnforcer(new_id),  # Evicts and replaces tasks in one step.
        AutoscaleLoop(),  # Runs before the orchestrators, so that a new count and its tasks are one write.
        TaskRestartLoop(new_id),  # Runs before the orchestrators, which would treat a terminated task's slot as empty.
        Replicated(new_id),
        GlobalServiceLoop(new_id),
        CronScheduleLoop(),  # Starts the scheduled runs of jobs.
        JobLoop(new_id),  # Creates the tasks for each run of a job.
        RollingUpdateLoop(new_id, scheduler),  # Runs after the orchestrators, so that removed slots aren't updated.
        RebalanceLoop(new_id, scheduler),  # Runs after RollingUpdateLoop, so that tasks being updated aren't moved.
        scheduler,  # Schedules the tasks that the loops above created, in the same write.
        ClusterVolumeLoop(new_id),  # Publishes cluster volumes to the nodes of the tasks that use them.
        TaskReaper(),  # Deletes the tasks that are marked for removal and that no node still runs.
        SpecVersionCollector(),  # Deletes unused task templates, after TaskReaper has deleted their tasks.
        SecretConfigVersionCollector(),  # Deletes unused secret and config versions, after their templates are deleted.
    )
    feature_loops = [*part.loops for part in load_parts(LoopsPart)]
    assert {each.after for each in feature_loops} <= set(map(type, core_loops)), "a feature follows a loop of the core"
    loops: list[ControlLoop] = []
    for loop in core_loops:
        loops.append(loop)
        loops += (each.create(new_id, pinning) for each in feature_loops if each.after is type(loop))
    return tuple(loops)


def apply_volume_report(planning: ControlLoopRunner, node_id: NodeId, report: ReportVolumes) -> None:
    """Pass a node's report of its local volumes to the loops that read it."""
    pinning, rejoin = planning.loop(VolumePinningLoop), planning.loop(RejoinLoop)
    planning.enqueue_keys(pinning, pinning.apply_volume_report(node_id, report))
    planning.enqueue_keys(rejoin, rejoin.get_keys())
