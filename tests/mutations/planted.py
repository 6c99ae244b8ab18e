"""The planted bugs. Each replaces one code snippet with a plausible error, and ``python -m tests.mutations`` reports
survivors.

``before`` must appear exactly once in its file. If a code change removes a snippet, plant another bug instead.
"""

from __future__ import annotations

from dataclasses import dataclass

PROPERTIES = {
    "services/raft/core/state_machine.py": ("property/test_store_model.py",),
    "services/raft/core/audit_log.py": ("property/test_store_model.py",),
    "services/raft/core/members.py": ("property/test_elections.py",),
    "services/raft/core/elections.py": ("property/test_elections.py",),
    "services/raft/core/adaptive_timeout.py": ("property/test_elections.py",),
    "services/raft/member/log.py": ("property/test_raft_power_loss.py",),
    "services/raft/shell/recovery.py": ("property/test_raft_power_loss.py",),
    "services/raft/core/reads.py": ("property/test_reads.py",),
    "services/raft/": ("sim/test_raft_group.py",),
    "services/kit/state/": (
        "property/test_store_model.py",
        "property/test_exactly_once.py",
    ),
    "services/kit/store/": ("property/test_store_model.py",),
    "services/kit/bus/": ("property/test_bus.py",),
    "services/dispatcher/core/allocator/volume_driver_steps.py": ("property/test_volumes_in_use.py",),
    "services/dispatcher/core/allocator/volumes.py": ("property/test_volumes_in_use.py",),
    "services/dispatcher/core/sessions/task_status.py": ("property/test_assigned_tasks.py",),
    "services/dispatcher/core/sessions/assignments.py": ("property/test_assigned_tasks.py",),
    "services/dispatcher/core/scheduler/node_index/volumes.py": ("property/test_volumes_in_use.py",),
    "services/dispatcher/core/scheduler/node_index/preempt.py": ("property/test_preempt.py",),
    "services/dispatcher/core/scheduler/node_index/": ("property/test_fleet.py",),
    "services/dispatcher/core/sessions/sessions.py": ("property/test_heartbeats.py",),
    "services/dispatcher/core/routing/connection_draining.py": ("property/test_draining.py",),
    "services/dispatcher/core/orchestrator/rebalance.py": ("property/test_rebalance_availability.py",),
    "services/dispatcher/": (
        "property/test_replacing_tasks.py",
        "property/test_loops.py",
    ),
    "services/agent/core/volumes.py": ("property/test_volumes_in_use.py",),
    "services/agent/core/session.py": ("property/test_heartbeats.py",),
    "services/agent/": ("property/test_assigned_tasks.py",),
    "services/gateway/core/authorization/calls.py": ("property/test_call_authorization.py",),
    "services/gateway/core/forwarding.py": ("property/test_leader_forwarding.py",),
    "services/gateway/": ("property/test_route_replica.py",),
}
"""The property tests that cover each part of the code. The first matching entry applies."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Planted:
    """One bug."""

    description: str
    """A short description of the bug."""
    file: str
    before: str
    after: str
    units: tuple[str, ...]
    """The example-based tests for this part of the code, as directories, files, or ``FILE::FUNCTION``."""

    @property
    def names_test_function(self) -> bool:
        """Whether a specific test must detect the bug, so that a detection by any other test doesn't count."""
        return any("::" in unit for unit in self.units)

    @property
    def properties(self) -> tuple[str, ...]:
        """The property tests for this part of the code."""
        files = next((files for prefix, files in PROPERTIES.items() if self.file.startswith(prefix)), ())
        return tuple(f"tests/{file}" for file in files)


def _raft(file: str, description: str, before: str, after: str) -> Planted:
    units = ("tests/unit/raft", "tests/sim/test_raft_group.py")
    return Planted(description=description, file=f"services/raft/{file}", before=before, after=after, units=units)


def _state(file: str, description: str, before: str, after: str) -> Planted:
    units = (
        "tests/unit/kit/test_state.py",
        "tests/unit/kit/test_exactly_once.py",
        "tests/unit/store",
        "tests/unit/raft/test_audit_log.py",
    )
    return Planted(description=description, file=f"services/kit/{file}", before=before, after=after, units=units)


def _dispatcher(file: str, description: str, before: str, after: str) -> Planted:
    subjects = ("dispatcher", "fleet", "alerts", "releases", "volume_backups", "volume_moves")
    units = tuple(f"tests/unit/{subject}" for subject in subjects)
    return Planted(
        description=description, file=f"services/dispatcher/core/{file}", before=before, after=after, units=units
    )


def _scaling(file: str, description: str, before: str, after: str, test: str) -> Planted:
    path, units = f"services/dispatcher/core/{file}", (f"tests/{test}",)
    return Planted(description=description, file=path, before=before, after=after, units=units)


def _releases(file: str, description: str, before: str, after: str) -> Planted:
    return _scaling(file, description, before, after, "unit/releases/test_rotation_and_releases.py")


def _agent(file: str, description: str, before: str, after: str) -> Planted:
    units = ("tests/unit/agent", "tests/shell/agent/test_agent.py")
    return Planted(description=description, file=f"services/agent/core/{file}", before=before, after=after, units=units)


def _gateway(file: str, description: str, before: str, after: str) -> Planted:
    units = ("tests/unit/gateway", "tests/shell/gateway/test_gateway.py")
    return Planted(
        description=description, file=f"services/gateway/core/{file}", before=before, after=after, units=units
    )


def _bus(file: str, description: str, before: str, after: str) -> Planted:
    units = ("tests/shell/bus/test_bus_contract.py",)
    return Planted(description=description, file=f"services/kit/{file}", before=before, after=after, units=units)


PLANTED = (
    # -- raft
    _raft(
        "core/members.py",
        "half of the members count as a quorum",
        "    return members // 2 + 1",
        "    return (members + 1) // 2",
    ),
    _raft(
        "core/elections.py",
        "a vote is counted more than once",
        "        counted = sorted(self._votes.keys() - self._counted)\n",
        "        counted = sorted(self._votes.keys())\n",
    ),
    _raft(
        "core/outbox.py",
        "an acknowledgment is sent before the log is synced",
        "        if isinstance(message, Ack) and message.success:\n",
        "        if isinstance(message, Ack) and message.success and self._post(peer, message):\n            return\n"
        "        if isinstance(message, Ack) and message.success:\n",
    ),
    _raft(
        "core/reads.py",
        "a read is served without confirmation from a quorum",
        "            elif self._is_quorum(round_.confirmed_by, members) and leading.commit_term == leading.term:",
        "            elif leading.commit_term == leading.term:",
    ),
    _raft(
        "core/reads.py",
        "a read is served before an entry from the leader's term is committed",
        "            elif self._is_quorum(round_.confirmed_by, members) and leading.commit_term == leading.term:",
        "            elif self._is_quorum(round_.confirmed_by, members):",
    ),
    _raft(
        "core/reads.py",
        "a late response confirms a later read round",
        "            if round_.number <= number and round_.term == term:",
        "            if round_.term == term:",
    ),
    _raft(
        "member/log.py",
        "the log is not synced",
        "            self._disk.sync(self._descriptor)\n        self._segments[-1]",
        "        self._segments[-1]",
    ),
    _raft(
        "member/log.py",
        "a new segment's directory entry is not synced",
        "        self._disk.replace(temporary, path)\n        self._disk.sync_directory(self._directory)\n",
        "        self._disk.replace(temporary, path)\n",
    ),
    _raft(
        "member/log.py",
        "a log truncation is not persisted",
        "            self._buffer.append(records.encode_truncation(index))\n",
        "",
    ),
    _raft(
        "member/log.py",
        "the vote is not persisted",
        "            self._buffer.append(records.encode_hard_state(term, vote))\n",
        "",
    ),
    _raft(
        "shell/recovery.py",
        "directory entries left by a killed process are not synced",
        "        disk.sync_directory(path)",
        "        pass",
    ),
    _raft(
        "member/receiving.py",
        "entries from a stale leader are accepted",
        "        if append.term < member.term:\n",
        "        if append.term < member.term - 1:\n",
    ),
    _raft(
        "member/receiving.py",
        "unverified entries are acknowledged",
        '        if message["success"] and self._verified is not None:\n',
        '        if message["success"] and self._verified is None:\n',
    ),
    _raft(
        "member/proposing.py",
        "a proposal that may have been executed is reported as not executed",
        "done(self._member.make_not_leader_error(maybe_executed=key not in queued))",
        "done(self._member.make_not_leader_error(maybe_executed=False))",
    ),
    _raft(
        "member/proposing.py",
        "two membership changes run concurrently",
        "        if pending or not member.ready:\n",
        "        if not member.ready:\n",
    ),
    _raft(
        "core/state_machine.py",
        "a watch misses a transaction with a single change",
        "            if self.state.version != before:\n",
        "            if self.state.version != before and len(changes) > 1:\n",
    ),
    # -- the state
    _state(
        "state/state.py",
        "a rejected transaction is only partly rolled back",
        "            for step in reversed(touched):\n",
        "            for step in touched[:1]:\n",
    ),
    _state(
        "state/state.py",
        "a duplicate transaction is applied again",
        "        if known is not None:\n            return known, ()\n",
        "",
    ),
    _state(
        "state/tasks.py",
        "a removed task stays in its node's index",
        "        if task.node_id is not None:\n            self._remove_from_node(task.node_id, task.id)",
        "        if task.node_id is not None and task.status.state.terminal:\n"
        "            self._remove_from_node(task.node_id, task.id)",
    ),
    _state(
        "state/transaction_checks.py",
        "a write based on a stale version is accepted",
        "    elif op.base not in {ANY_VERSION, old.meta.version}:\n",
        "    elif op.base > old.meta.version:\n",
    ),
    _state(
        "state/transaction_checks.py",
        "a task's observed state can move backward",
        "    elif new.status.state < old.status.state:\n",
        "    elif new.status.state < old.status.state and new.status.state.terminal:\n",
    ),
    _state(
        "state/transaction_checks.py",
        "a spec version is removed while tasks refer to it",
        "        if task.spec_version == spec.version:\n",
        "        if task.spec_version == spec.version and task.node_id is None:\n",
    ),
    _state(
        "state/sessions.py",
        "the newest cached result is evicted instead of the oldest",
        "            del results[oldest]\n            self.begins_at",
        "            del results[next(reversed(results))]\n            self.begins_at",
    ),
    _state(
        "state/sessions.py",
        "a request whose result was evicted is applied again",
        "        return session is not None and sequence < session.begins_at\n",
        "        return session is None and sequence < 0\n",
    ),
    Planted(
        description="the largest transaction doesn't fit in a message",
        file="services/kit/state/transaction.py",
        before="\nBYTES_MAX = 1_572_864\n",
        after="\nBYTES_MAX = 1_572_864_000\n",
        units=("tests/unit/raft/test_hazards.py::test_h7_largest_transaction_fits_in_one_message",),
    ),
    _raft(
        "core/audit_log.py",
        "the audit log evicts the newest block first",
        "            self.bytes -= _block_size_bytes(self._blocks.popleft())",
        "            self.bytes -= _block_size_bytes(self._blocks.pop())",
    ),
    _state(
        "state/audit.py",
        "the audit log loses track of an object's previous value",
        "        known[change.id] = new\n",
        "        known.pop(change.id, None)\n",
    ),
    _state(
        "store/replica.py",
        "a full sync doesn't remove deleted objects",
        "    return removes + writes",
        "    return writes",
    ),
    # -- autoscaling and canary releases
    _scaling(
        "autoscaling/service_scaler.py",
        "a service sleeps while a node's report is briefly overdue",
        "return is_updating or gap is not None",
        "return is_updating",
        "unit/dispatcher/test_autoscaling.py",
    ),
    _scaling(
        "canary/loop.py",
        "a canary that may be worse passes every step but the last on schedule",
        "if (check := analysis.find_doubt()) is not None:",
        "if (check := analysis.find_doubt()) and canary.step + 1 == len(service.spec.update.canary):",
        "unit/dispatcher/test_canary.py",
    ),
    _scaling(
        "canary/loop.py",
        "a canary step ends before its duration",
        "        if step.is_manual or observed_s < step.duration_s or observation.failure:\n",
        "        if step.is_manual or observation.failure:\n",
        "unit/dispatcher/test_canary.py",
    ),
    _scaling(
        "routing/connection_draining.py",
        "a task that is scaled in stops while it has requests in flight",
        "task.desired_state is TaskState.REMOVE or task.reason == IDLE_REASON",
        "task.reason == IDLE_REASON",
        "shell/scaling/test_minimum_drain.py",
    ),
    # -- dispatcher
    _dispatcher(
        "orchestrator/replicated.py",
        "one extra task is created",
        "islice(free, min(max(missing, 0), CREATED_MAX))",
        "islice(free, min(missing + 1 if missing > 0 else 0, CREATED_MAX))",
    ),
    _dispatcher(
        "orchestrator/replicated.py",
        "scaling down keeps the tasks that it should remove first",
        "order.append((idleness, ",
        "order.append((-idleness, ",
    ),
    _dispatcher(
        "orchestrator/rolling_update.py",
        "an update ignores its parallelism limit",
        "        free_capacity = progress.remaining_slot_count if config.parallelism == 0 else config.parallelism - active",
        "        free_capacity = progress.remaining_slot_count",
    ),
    _dispatcher(
        "orchestrator/update_progress.py",
        "slots that are being updated are not counted after the service is scaled",
        "seen, is_in_progress=True,",
        "seen, is_in_progress=is_from_this_update,",
    ),
    _dispatcher(
        "orchestrator/update_progress.py",
        "failures during the monitoring period are ignored",
        "    return ended_badly and (is_crash or is_early)",
        "    return ended_badly and task.status.ran_s < 0",
    ),
    _dispatcher(
        "orchestrator/restart.py",
        "a replacement task starts before the old task stops",
        "        return since + delay_s + (STOP_WAIT_S if stops",
        "        return since + delay_s + (0.0 if stops",
    ),
    _dispatcher(
        "orchestrator/restart.py",
        "the restart delay is ignored",
        "        return since + delay_s + (STOP_WAIT_S if stops",
        "        return since + (STOP_WAIT_S if stops",
    ),
    _dispatcher(
        "orchestrator/task_reaper.py",
        "a task is removed while its node still runs it",
        "            elif needs_no_stop(task):\n                steps.append(AtomicWriteStep(key=key, removes=(task,)))",
        "            elif task.desired_state is TaskState.SHUTDOWN or needs_no_stop(task):\n"
        "                steps.append(AtomicWriteStep(key=key, removes=(task,)))",
    ),
    _dispatcher(
        "orchestrator/task_reaper.py",
        "task history retains the oldest tasks instead of the newest",
        "(spare, key=lambda task: (get_task_finish_time(task), task.id))",
        "(spare, key=lambda task: (-get_task_finish_time(task), task.id))",
    ),
    _dispatcher(
        "sessions/task_status.py",
        "a node can report the status of another node's task",
        "            if task.node_id != node:\n",
        "            if task.node_id is None:\n",
    ),
    _dispatcher(
        "sessions/task_status.py",
        "a pending status is overwritten by an older one",
        "                if known is None or _is_newer_status(known, status):\n",
        "                if known is None or known:\n",
    ),
    _dispatcher(
        "sessions/sessions.py",
        "any session ID is accepted",
        "        if not session or agent.session != session:\n",
        "        if not session:\n",
    ),
    _dispatcher(
        "sessions/sessions.py",
        "an unresponsive node is never detected",
        '            agent.expires_at = agent.queued_at = float("inf")\n            expired_nodes.append(node)',
        '            agent.expires_at = agent.queued_at = float("inf")',
    ),
    _dispatcher(
        "sessions/assignments.py",
        "a task's first secret is not sent to its node",
        "secret_id for reference in container.secrets),",
        "secret_id for reference in container.secrets[1:]),",
    ),
    _dispatcher(
        "sessions/assignments.py",
        "a node is not notified when a task is unassigned",
        "        if old.id in self._sent:\n            self._changed[old.id] = None\n",
        "        if old.id in self._sent:\n            return False\n",
    ),
    _dispatcher(
        "routing/connection_draining.py",
        "a task is stopped before the gateways acknowledge the route change",
        "            acknowledged = held.epoch is not None and held.epoch <= min_epoch",
        "            acknowledged = held.epoch is not None",
    ),
    _dispatcher(
        "routing/connection_draining.py",
        "an unresponsive gateway blocks a task's shutdown forever",
        "            if not acknowledged and now < self._ack_deadline(held):\n",
        "            if not acknowledged:\n",
    ),
    _dispatcher(
        "allocator/volumes.py",
        "the controller unpublishes a volume before the node does",
        "                state = PublicationState.PENDING_NODE_UNPUBLISH\n",
        "                state = PublicationState.PENDING_UNPUBLISH\n",
    ),
    _dispatcher(
        "allocator/volume_driver_steps.py",
        "a single-node volume is published to a new node before the old node releases it",
        "publication.state is not PublicationState.PENDING_PUBLISH for publication",
        "publication.state is PublicationState.PUBLISHED for publication",
    ),
    _dispatcher(
        "allocator/volume_driver_steps.py",
        "a volume is deleted while it is published to nodes",
        "        return None if volume.publications else Delete()",
        "        return Delete()",
    ),
    _dispatcher(
        "orchestrator/rebalance.py",
        "a rebalanced task stops before its replacement is running",
        "        if any(task.status.state is TaskState.RUNNING for task in others):",
        "        if others:",
    ),
    _dispatcher(
        "orchestrator/rebalance.py",
        "a rebalance round starts while moves are in progress",
        "        if ROUND in keys and not self._in_progress:",
        "        if ROUND in keys:",
    ),
    # -- scheduler
    _dispatcher(
        "scheduler/node_index/generic_resources.py",
        "a device is allocated twice",
        "        names = tuple(name for name in self.names if name not in self.names_held)[:amount]",
        "        names = self.names[:amount]",
    ),
    _dispatcher(
        "scheduler/node_index/volumes.py",
        "a single-node volume is assigned to a second node",
        "            return rows & matching_rows\n",
        "            return rows\n",
    ),
    _dispatcher(
        "scheduler/node_index/volumes.py",
        "a single-writer volume gets a second writer",
        "                return need.read_only or users is None or not users.writers",
        "                return True",
    ),
    _dispatcher(
        "scheduler/node_index/preempt.py",
        "tasks with equal priority are evicted",
        "if tenant.group.priority < group.priority]",
        "if tenant.group.priority <= group.priority]",
    ),
    _dispatcher(
        "scheduler/node_index/preempt.py",
        "more tasks are evicted than needed",
        "tuple(_drop_unneeded_victims(victims, missing))",
        "tuple(victims)",
    ),
    _dispatcher(
        "scheduler/node_index/spread.py",
        "a node with repeated task failures is not penalized",
        "    failing = indexes_to_bitset(draft.penalties) & rows",
        "    failing = indexes_to_bitset(()) & rows",
    ),
    _dispatcher(
        "scheduler/node_index/water_filling.py",
        "remaining tasks are assigned to full branches",
        "for index, each in enumerate(have) if each <= level]",
        "for index, each in enumerate(have) if each >= 0]",
    ),
    # -- agent
    _agent(
        "worker.py",
        "a gap in the assignment stream is not detected",
        "        if not message.full and message.applies_to != self._follows:\n",
        "        if not message.full and self._follows is None:\n",
    ),
    _agent(
        "worker.py",
        "a full assignment set doesn't remove unlisted tasks",
        "                removed |= self._unlisted\n",
        "",
    ),
    _agent(
        "worker.py",
        "unused secrets are not removed",
        "            self._secrets.pop(secret_id, None)",
        "            self._secrets.get(secret_id)",
    ),
    _agent(
        "status_reports.py",
        "an in-flight status report is lost when the session ends",
        "        self._waiting = {**self._in_flight, **self._waiting}",
        "        self._waiting = {**self._waiting}",
    ),
    _agent(
        "status_reports.py",
        "a newer status report is replaced by an older one",
        "        self._waiting = {**self._in_flight, **self._waiting}",
        "        self._waiting = {**self._waiting, **self._in_flight}",
    ),
    _agent(
        "session.py",
        "heartbeats are sent too late",
        "                    self._heartbeat_at = now + period_s",
        "                    self._heartbeat_at = now + 4 * period_s",
    ),
    _agent(
        "volumes.py",
        "a volume is unpublished while a task uses it",
        "            elif volume_id not in used:\n",
        "            else:\n",
    ),
    _agent(
        "volumes.py",
        "an unpublished volume is not reported",
        "        del self._volumes[volume_id]\n        self._reported[volume_id] = None",
        "        del self._volumes[volume_id]",
    ),
    # -- gateway
    _gateway(
        "authorization/calls.py",
        "any peer can make a call on behalf of another",
        "        if peer.role != MANAGER or not forwarded:\n",
        "        if not forwarded:\n",
    ),
    _gateway(
        "authorization/calls.py",
        "a removed node is admitted",
        "    if principal.public_key in policy.revoked:\n",
        "    if principal.public_key in policy.revoked and not principal.role:\n",
    ),
    _gateway(
        "authorization/calls.py",
        "a worker from another cluster is admitted",
        "    if principal.role and principal.cluster_id != policy.me.cluster_id:\n",
        "    if principal.role == MANAGER and principal.cluster_id != policy.me.cluster_id:\n",
    ),
    _gateway(
        "authorization/calls.py",
        "a call on the control socket carries the manager's public key",
        '    return Allowed(principal=replace(policy.me, public_key=b""))',
        "    return Allowed(principal=policy.me)",
    ),
    _gateway(
        "forwarding.py",
        "a non-idempotent call that may have been executed is retried",
        "error.details.maybe_executed and not may_repeat",
        "error.details.maybe_executed and may_repeat",
    ),
    _gateway(
        "forwarding.py",
        "a call is forwarded twice",
        "or origin in {RequestOrigin.NODE, RequestOrigin.MANAGER_GATEWAY}:",
        "or origin in {RequestOrigin.NODE}:",
    ),
    _gateway(
        "load_balancing/route_table.py",
        "a gap in route table updates is not detected",
        "        elif self.epoch is None or update.epoch != self.epoch + 1:\n",
        "        elif self.epoch is None or update.epoch < self.epoch:\n",
    ),
    _gateway(
        "http/exchanges.py",
        "a request is retried after part of its body was discarded",
        "        self._may_repeat = False\n        if reader.is_complete",
        "        if reader.is_complete",
    ),
    _gateway(
        "http/exchanges.py",
        "a connection on which a task sent unsolicited data is reused",
        "            and not task.reader.data\n",
        "",
    ),
    # -- local volumes
    Planted(
        description="a task that waits for its restart starts on a copy that is no longer pinned",
        file="services/dispatcher/core/local_volumes/repinned_tasks.py",
        before="else TaskState.STARTING",
        after="else TaskState.PENDING",
        units=("tests/sim/test_volume_pin.py",),
    ),
    # -- application variables
    Planted(
        description="undoing an admin's failed `env set` approves an operator's earlier value",
        file="services/kit/model/apps/app.py",
        before="put=tuple(own[key] for key",
        after="put=tuple(own[key].with_trust(Trust.APPROVED) for key",
        units=("tests/shell/applications/test_app_variables.py",),
    ),
    Planted(
        description="`swarmctl run` doesn't wait for the removal of its one-off service",
        file="services/operations/one_off_tasks.py",
        before="await client.services.remove(service.id)",
        after="client.services.remove(service.id)",
        units=("tests/shell/cli/test_swarmctl_runner.py",),
    ),
    # -- rotations and releases
    _releases(
        "versions/specs.py",
        "a canary that was rolled back stays a rollback target",
        "    keep_previous = keep_previous and get_canary_status(service) is None\n",
        "",
    ),
    _releases(
        "control/services.py",
        "a rollback restores a replaced secret",
        "latest = use_latest_versions(view, SECRETS, spec)",
        "latest = spec",
    ),
    _releases(
        "control/secrets_configs.py",
        "a rotation doesn't reach the stable version",
        "kind.switch_rollback_target(service, switch)",
        "None",
    ),
    _releases(
        "versions/secret_rotation.py",
        "a rotation replaces an update in progress",
        "return is_rollback or is_update_held(service) or can_abort_update(service)",
        "return False",
    ),
    _releases(
        "control/services.py",
        "scaling resumes a paused update",
        "replace(kept, update_status=old.update_status) if is_scaled else kept",
        "kept",
    ),
    # -- bus
    _bus(
        "bus/flow_control.py",
        "a stream's sender can exceed its credit",
        "        if self._held >= self._window:\n",
        "        if self._held >= 100 * self._window:\n",
    ),
    _bus(
        "bus/flow_control.py",
        "stream credit is not returned",
        "            self._return_credit(self._consumed)\n",
        "",
    ),
)
"""All planted bugs. There must be at least 40."""
