"""An in-memory cluster with the real state and dispatcher loops, and simulated agents that act immediately.

``swarmctl stack plan`` runs a deployment on a copy of the cluster to predict its outcome. Tests and benchmarks also
build on this class.

Invariants: all decisions follow the rules of a real cluster. Only the agents are simplified.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.control_loops import apply_volume_report, create_control_loops
from swarmbus.dispatcher.core.local_volumes.pinning import VolumePinningLoop
from swarmbus.dispatcher.core.planning.loop_runner import load_control_loop_runner
from swarmbus.dispatcher.core.planning.pending_state import TransactionProposal
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.sessions.task_status import TaskStatusLoop
from swarmbus.dispatcher.core.tasks.lifecycle import NewId
from swarmbus.kit.messages.session import ReportVolumes, StatusUpdate
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.ids import NodeId, SessionId, TaskId
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Object, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import DOCKER, HeldVolume, VolumeKey, get_volume_key
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.tables import TABLE_OF, Table, encode_object
from swarmbus.kit.state.transaction import Action, Op, StoredObjectChange, Transaction, TxResult
from swarmbus.kit.state.view import get_task_spec

ROUNDS_MAX = 2000
_STARTED = frozenset({TaskState.STARTING, TaskState.RUNNING, TaskState.COMPLETE, TaskState.FAILED})


class SimulatedSwarm:
    """A simulated store, dispatcher, and agents."""

    def __init__(self, new_id: NewId, now: float) -> None:
        self.now = now
        self.state = StoreState()
        """The leader's copy of the store's state. It is updated synchronously."""
        self.responsive_nodes: set[NodeId] = set()
        """The nodes whose agents act on their assignments."""
        self.behavior: Callable[[Task], TaskState | None] = lambda task: None
        """A function that returns the state that a starting task reaches, or None for RUNNING."""
        self.held: dict[NodeId, dict[VolumeKey, HeldVolume]] = {}
        """The local volumes that nodes have."""
        self._new_id = new_id
        self._store = StoreState()
        self._sequence = 0
        self._in_flight: list[TransactionProposal] = []
        self._is_leader = False

    def load(self, objects: Iterable[Object]) -> None:
        """Load another cluster's objects unchanged. Its ready nodes get responsive agents."""
        order = list(Table)
        placed = sorted(objects, key=lambda obj: order.index(TABLE_OF[type(obj)]))
        changes = tuple(
            StoredObjectChange(action=Action.CREATE, table=TABLE_OF[type(obj)], id=obj.id, object=encode_object(obj))
            for obj in placed
        )
        version = max((obj.meta.version for obj in placed), default=0)
        for state in (self._store, self.state):
            state.apply_committed_changes(version, changes, self.now)
        self.responsive_nodes |= {node.id for node in self.state.nodes.values() if is_node_ready(node)}
        for volume in self.state.local_volumes.values():
            self.held.setdefault(volume.node_id, {})[get_volume_key(volume.held)] = volume.held

    # -- the leader

    def become_leader(self) -> None:
        """Start a leadership term.

        Everything that the previous leader held in memory, except the store's state, is discarded.
        """
        self._in_flight = []
        self._is_leader = True
        self.statuses = TaskStatusLoop(NodeId("manager"))
        self.planning = load_control_loop_runner(self.state, create_control_loops(self._new_id, (self.statuses,)))

    def write(self, *ops: Op) -> TxResult:
        """Apply a transaction and notify the leader of the changes."""
        self._sequence += 1
        transaction = Transaction(client="simulation", sequence=self._sequence, at=self.now, ops=ops)
        result, changes = self._store.apply(transaction)
        events = self.state.apply_committed_changes(self._store.version, changes, transaction.at)
        if self._is_leader:
            self.planning.on_events_applied(events, self.now)
            for event in events:
                if event.table is Table.TASK:
                    self.statuses.on_task_stored(event)
        self.on_store_events(events)
        return result

    def on_store_events(self, events: Sequence[ObjectChangeEvent]) -> None:
        """A hook for tests, called with the changes of each transaction."""

    def plan(self) -> list[TransactionProposal]:
        """Run the control loops once, and return their transactions without committing them."""
        proposals = run_to_completion(self.planning.run(self.now))
        self._in_flight += proposals
        return proposals

    def commit(self, proposal: TransactionProposal) -> TxResult:
        """Submit an in-flight transaction to the store."""
        self._in_flight.remove(proposal)
        result = self.write(*proposal.ops)
        self.planning.handle_proposal_result(proposal.number, result, self.now)
        return result

    def settle(self, *, agents: bool = True) -> int:
        """Run the leader, store, and agents until all are idle, and return the number of rounds."""
        for round_number in range(ROUNDS_MAX):
            busy = bool(self._in_flight)
            for proposal in list(self._in_flight):
                self.commit(proposal)
            due = self.planning.next_pass_time()
            if due is not None and due <= self.now:
                self.plan()
                busy = True
            if agents and self.run_agents():
                busy = True
            if not busy and not self._in_flight:
                return round_number
        raise AssertionError("the simulated cluster did not converge")

    def advance_time(self, seconds: float) -> None:
        """Advance time, and run the leader whenever one of its timers is due."""
        until = self.now + seconds
        self.settle()
        while True:
            due = self.planning.next_pass_time()
            if due is None or due > until:
                break
            self.now = max(self.now, due)
            self.settle()
        self.now = until
        self.settle()

    # -- agents

    def run_agents(self) -> bool:
        """Advance the tasks of every responsive agent to their desired state. Return False if nothing changed."""
        acted = False
        for node in sorted(self.responsive_nodes):
            if not self.planning.loop(VolumePinningLoop).has_report_from(node):
                self.report_volumes(node)
                acted = True
            updates = [
                StatusUpdate(
                    task_id=task.id, status=replace(task.status, state=state, message=state.name.lower(), reason=None)
                )
                for task in self.state.tasks_of_node(node).values()
                if (state := self._next_task_state(task)) is not None
            ]
            acted = bool(updates and self.report_task_statuses(node, updates)) or acted
            if self._create_volumes(node, updates):
                self.report_volumes(node)
        return acted

    def report_volumes(self, node: NodeId, *removed: HeldVolume) -> None:
        """Report a node's local volumes to the leader, as its agent does."""
        report = ReportVolumes(
            session_id=SessionId(""),
            engines=("", DOCKER),
            volumes=tuple(self.held.get(node, {}).values()),
            removed=removed,
        )
        apply_volume_report(self.planning, node, report)

    def _create_volumes(self, node: NodeId, updates: list[StatusUpdate]) -> bool:
        """Create the volumes of starting tasks. Return True if any were created."""
        held, before = self.held.get(node, {}), len(self.held.get(node, {}))
        for update in updates:
            task = self.state.tasks[update.task_id]
            template = get_task_spec(self.state, task)
            if template is None or not template.task.container.mounts or update.status.state not in _STARTED:
                continue
            mounts = list_slot_volume_mounts(template, task.service_id, task.slot or node)
            for mounted in (each for each in mounts if not each.is_optional):
                held.setdefault(
                    mounted.key, HeldVolume(name=mounted.key.name, engine=mounted.key.engine, made_at=self.now)
                )
        if len(held) == before:
            return False
        self.held[node] = held
        return True

    def report_task_statuses(self, node: NodeId, updates: list[StatusUpdate]) -> list[TaskId]:
        """Report statuses as an agent does."""
        tasks = self.statuses.queue_status_updates(self.planning.pending, node, updates)
        self.planning.enqueue_keys(self.statuses, tasks)
        return tasks

    def _next_task_state(self, task: Task) -> TaskState | None:
        state = task.status.state
        if state.terminal or state < TaskState.ASSIGNED:
            return None
        if task.desired_state > TaskState.COMPLETE:
            return TaskState.SHUTDOWN
        if task.desired_state <= TaskState.READY:
            return TaskState.READY if state < TaskState.READY else None
        if state < TaskState.RUNNING:
            return self.behavior(task) or TaskState.RUNNING
        return None
