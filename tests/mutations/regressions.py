"""Bugs that the simulator has found or was needed to detect, each with the scripted test that must detect it.

A seed can't guard a bug, because its run changes with the code. When you fix a bug that a seed found, write a test that
sets up the situation directly, add the bug here, and run ``python -m tests.mutations --only DESCRIPTION``.
"""

from __future__ import annotations

from tests.mutations.planted import Planted


def _regression(file: str, description: str, before: str, after: str, test: str) -> Planted:
    return Planted(description=description, file=file, before=before, after=after, units=(f"tests/{test}",))


REGRESSIONS = (
    # -- managers
    _regression(
        "services/raft/member/log.py",
        "log segments recovered after a crash are not synced",
        "            self._disk.sync_existing_file(path)",
        "            pass",
        "unit/raft/test_power_failure.py::test_unsynced_entry_recovered_after_process_kill_survives_later_power_failure",
    ),
    _regression(
        "services/raft/shell/removal.py",
        "a demoted leader doesn't learn the managers that removed it",
        "        await self._report_managers(() if removal is Removal.SUPERSEDED else self._node.facts.managers)\n",
        "",
        "shell/raft/test_raft_members.py::test_removed_member_learns_of_removal_without_disrupting_cluster",
    ),
    _regression(
        "services/raft/member/proposing.py",
        "a manager that is demoted while it joins becomes a voter",
        "if node is None else node.spec.desired_role is Role.MANAGER",
        "if node is None else True",
        "unit/raft/test_hazards.py::test_joining_node_is_not_admitted_when_desired_role_is_worker",
    ),
    _regression(
        "services/dispatcher/core/orchestrator/roles.py",
        "a joining manager becomes a worker before Raft confirms that it has no vote",
        "or node.id in self._confirmed_removed:",
        "or node.id not in (self._members or ()):",
        "unit/dispatcher/test_roles.py::test_joining_manager_becomes_worker_only_after_raft_confirms_it_is_not_member",
    ),
    # -- connections to the managers
    _regression(
        "services/agent/core/session.py",
        "a timeout resets a removed worker's count of rejections",
        "self._rejections += event.rejected",
        "self._rejections = self._rejections + 1 if event.rejected else 0",
        "unit/agent/test_session.py::test_connection_failures_do_not_reset_count_of_rejected_registrations",
    ),
    _regression(
        "services/agent/core/session.py",
        "a removed worker backs off as long after a rejection as after a timeout",
        "REJECTED_BACK_OFF_MAX_S = 1.0",
        "REJECTED_BACK_OFF_MAX_S = 8.0",
        "unit/agent/test_session.py::test_agent_retries_within_one_second_after_rejection_even_if_backoff_has_grown",
    ),
    _regression(
        "services/kit/bus/session.py",
        "an unresponsive manager is retried before the others are tried",
        "            self._unresponsive.add(peer.node_id)\n",
        "",
        "shell/bus/test_manager_link.py::test_node_tries_all_other_managers_before_retrying_unresponsive_one",
    ),
    _regression(
        "services/kit/bus/session.py",
        "a removed worker treats the manager that rejected it like one that is down",
        "        if isinstance(error, Unauthenticated):\n            # A manager",
        "        if False:\n            # A manager",
        "shell/bus/test_manager_link.py::test_removed_node_prefers_manager_that_rejected_it_to_managers_that_are_down",
    ),
    _regression(
        "services/supervisor/shell/node.py",
        "a node whose known managers were all replaced doesn't discover the new ones",
        '                self._work.spawn("manager discovery", self._find_managers())\n',
        "",
        "shell/supervisor/test_node.py::test_node_retries_join_address_when_network_comes_up_late",
    ),
    _regression(
        "services/gateway/shell/proxy.py",
        "a redirect has the leader's address but not its certificate",
        ", leader_certificate=leader.certificate)",
        ")",
        "shell/gateway/test_gateway.py::test_redirect_includes_address_and_certificate_of_leader",
    ),
    _regression(
        "services/kit/bus/session.py",
        "a node ignores the leader's certificate in a redirect",
        "        if details.leader_certificate:\n",
        "        if False:\n",
        "shell/bus/test_manager_link.py::test_node_connects_to_unknown_leader_using_certificate_included_in_redirect",
    ),
    # -- orchestration
    _regression(
        "services/dispatcher/core/sessions/node_status.py",
        "a node that returns before its down status is written is never registered",
        "if node_update is not None and node is not None:",
        "if node_update is not None and node is not None and _apply_node_update(node, node_update, now):",
        "unit/dispatcher/test_rejected_writes.py::test_node_is_recorded_as_ready_when_it_returns_before_its_down_status_is_written",
    ),
    _regression(
        "services/dispatcher/core/scheduler/scheduler.py",
        "a placement that was written on the second attempt is released when a third is due",
        " and (task is None or _needs_node(task)):\n                self.state.reservations",
        ":\n                self.state.reservations",
        "unit/dispatcher/test_rejected_writes.py::test_task_keeps_resource_reservation_when_rejected_assignment_commits_before_retry",
    ),
    _regression(
        "services/dispatcher/core/planning/slot_index.py",
        "a new leader crashes on a write that creates and removes tasks in one slot",
        " if each in tasks}",
        "}",
        "unit/dispatcher/test_slot_index.py::test_slot_index_follows_earlier_leaders_write_that_creates_task_and_then_removes_another",
    ),
    _regression(
        "services/dispatcher/core/orchestrator/update_progress.py",
        "a global update moves on when a node is paused while its old task stops",
        "is_due = is_due or not self._waits_for_next_run(task, tasks)",
        "pass",
        "unit/dispatcher/test_update.py::test_global_task_that_is_being_replaced_counts_toward_parallelism_after_its_node_is_paused",
    ),
    _regression(
        "services/dispatcher/core/orchestrator/update_progress.py",
        "consecutive updates keep their tasks and wait for each other's capacity",
        "_get_task_ids(superseded)",
        "_get_task_ids([])",
        "unit/dispatcher/test_update.py::test_rapid_updates_keep_only_running_tasks_and_tasks_of_newest_spec",
    ),
    _regression(
        "services/dispatcher/core/orchestrator/jobs.py",
        "a job slot that completes after it was abandoned runs again",
        "if len(slot) > 1:",
        "if False:",
        "unit/dispatcher/test_jobs.py::test_job_task_that_completes_after_its_node_is_drained_is_not_run_again",
    ),
    _regression(
        "services/dispatcher/core/control/services.py",
        "a new service references a secret that is about to be deleted after a rotation",
        "latest = use_latest_secrets_and_configs(view, request.spec)",
        "latest = request.spec",
        "unit/dispatcher/test_payloads.py::test_service_created_during_secret_rotation_gets_newest_secret_version",
    ),
    # -- autoscaling and releases
    _regression(
        "services/dispatcher/shell/routing.py",
        "a new leader counts an acknowledgment of the previous leader's route table",
        "if ack.epoch > self._routes.builder.epoch:",
        "if False:",
        "shell/data_plane/test_late_acknowledgments.py::test_late_route_acknowledgment_does_not_cover_tables_of_new_leader",
    ),
    _regression(
        "services/dispatcher/core/autoscaling/report_gaps.py",
        "a service scales in on an average that lacks one gateway's load",
        "            self._overdue_at[node] = now\n",
        "",
        "unit/dispatcher/test_sleeping_services.py::test_partial_load_does_not_cause_scale_in_when_gateway_reports_late_to_new_leader",
    ),
    _regression(
        "services/dispatcher/core/autoscaling/report_gaps.py",
        "a service scales in or sleeps before a lost node's traffic has moved",
        "self._lost[node_id] = lost, inf",
        "pass",
        "unit/dispatcher/test_autoscaling.py::test_service_keeps_replicas_while_lost_nodes_traffic_moves",
    ),
    _regression(
        "services/dispatcher/core/orchestrator/restart.py",
        "a slot's waiting canary task hides its waiting stable task",
        "self._waiting.setdefault(slot_key, {})[task.id] = None",
        "self._waiting[slot_key] = {task.id: None}",
        "unit/dispatcher/test_canary.py::test_waiting_stable_and_canary_tasks_of_one_slot_both_start_when_their_predecessors_stop",
    ),
    _regression(
        "services/dispatcher/core/canary/analysis.py",
        "a canary is promoted after one burst of errors of the stable version",
        "if score > DOUBT_SCORE), burst)",
        "if score > DOUBT_SCORE), None)",
        "unit/dispatcher/test_canary_analysis.py::test_canary_analysis_is_in_doubt_after_single_burst_of_stable_errors",
    ),
    _regression(
        "services/kit/model/releases/steps.py",
        "a config's rotation keeps the failed version of a release that is rolled back",
        "is_same_deployment(resolve_secret_and_config_ids(step.spec, ids), spec)",
        "is_same_deployment(step.spec, spec)",
        "shell/releases/test_releases.py::test_config_rotation_does_not_keep_failed_version",
    ),
    _regression(
        "services/releases/workflows/rollout/undo.py",
        "a failed rollback of a stack promotes the canary that it replaced",
        "is_promoted = step.name not in status.had_canary",
        "is_promoted = True",
        "shell/releases/test_releases.py::test_failed_rollback_does_not_promote_canary_that_it_replaced",
    ),
    # -- volumes
    _regression(
        "services/agent/shell/tasks.py",
        "a task that waits for its volume blocks the node from unpublishing it first",
        "            if entry.controller is not None or entry.machine.status.state > TaskState.PREPARING\n",
        "",
        "shell/volumes/test_agent_volumes.py::test_volume_can_be_unpublished_while_unstarted_task_is_waiting_for_it",
    ),
    _regression(
        "services/dispatcher/core/control/backup.py",
        "a cluster backup omits local volumes and their pins",
        "in first if obj.id not in old and not (",
        "in first if obj.id not in old and not isinstance(obj, LocalVolume) and not (",
        "unit/dispatcher/test_cluster_restores.py::test_restored_service_waits_until_its_host_rejoins",
    ),
    _regression(
        "services/dispatcher/core/control/backup.py",
        "services from an earlier release's backup don't wait for their volumes",
        "if needs_pin and key not in self._pinned:",
        "if needs_pin and key not in self._pinned and self._has_local_volumes:",
        "unit/dispatcher/test_cluster_restores.py::test_backup_without_pins_makes_every_slot_wait_but_not_caches",
    ),
    _regression(
        "services/features/volume_backups/core/restore_loop.py",
        "a restore continues when its volume becomes available again",
        "return find_available_copy(copies, view.nodes) is not None",
        "return False",
        "unit/volume_backups/test_volume_restores.py::test_restore_is_canceled_when_volume_node_returns_while_no_task_uses_volume",
    ),
    _regression(
        "services/features/volume_backups/core/restore_loop.py",
        "a completed restore is never applied",
        "    return is_requested and done.node_id",
        "    return not is_requested and done.node_id",
        "unit/volume_backups/test_volume_restores.py::test_leader_pins_restored_volume_and_removes_job_without_client",
    ),
    _regression(
        "services/dispatcher/core/orchestrator/rejoined_nodes.py",
        "a rejoined host gets its pin although it reports that its copy is superseded",
        "elif key in host.report.superseded:",
        "elif False:",
        "unit/dispatcher/test_cluster_restores.py::test_copy_that_was_superseded_after_backup_does_not_get_pin",
    ),
    _regression(
        "services/dispatcher/core/orchestrator/rejoined_nodes.py",
        "a host gets its pin while another host may have the current copy",
        "elif not have_other_hosts_rejoined(view, former.id):",
        "elif False:",
        "unit/dispatcher/test_cluster_restores.py::test_host_without_its_records_does_not_start_on_moved_copy",
    ),
    _regression(
        "services/releases/workflows/rollout/snapshots.py",
        "a release measures its watch period with the host's clock",
        "context.clock.wall() if RUNS_ON_LEADER.get() else ",
        "",
        "sim/test_release_watch.py::test_watch_keeps_its_length_after_host_clock_is_set",
    ),
    _regression(
        "services/features/volume_moves/core/plans.py",
        "a move leaves a task's other volumes behind",
        "    while linked := [slot for slot, needed in needs.items() if not needed.keys().isdisjoint(volumes)]:\n        for service_id, slot in linked:\n            volumes |= needs.pop((service_id, slot))\n",
        "    while linked := [slot for slot, needed in needs.items() if volume.id in needed]:\n        for service_id, slot in linked:\n            needs.pop((service_id, slot))\n",
        "unit/volume_moves/test_volume_move_groups.py::test_volumes_of_one_task_are_pinned_to_destination_together",
    ),
    _regression(
        "services/dispatcher/core/local_volumes/problems.py",
        "the remedy is to move a volume that was never created",
        "            _suggest_unreported_volume_fix(view, service, volumes)\n",
        "            NO_REMEDY\n",
        "sim/test_volume_pin.py::test_printed_remedy_starts_task_whose_volume_is_pinned_elsewhere_but_was_never_created",
    ),
    _regression(
        "services/dispatcher/core/local_volumes/problems.py",
        "the remedy is to restart a task whose volumes are pinned to different nodes",
        "if len({each.node_id for each in find_task_pinned_volumes(view, service, task)}) > 1:",
        "if False:",
        "sim/test_volume_pin.py::test_printed_remedy_joins_pinned_volumes_of_task_that_runs_on_another_copy",
    ),
    _regression(
        "services/agent/core/volume_inventory.py",
        "a restore that the leader never applied makes a superseded copy look current",
        "is_superseded = note is not None and note.is_superseded",
        "is_superseded = False",
        "unit/agent/test_local_volume_inventory.py::test_copy_and_its_replacement_are_superseded_until_leader_pins_them",
    ),
    # -- the simulator itself
    _regression(
        "tests/sim/node.py",
        "a stopped node that loses power seems to keep routing to a task",
        "        self.sends_to = frozenset()  # The data plane",
        "        self.sends_to = frozenset() if self.up else self.sends_to  # The data plane",
        "sim/test_simulator.py::test_stopped_node_routes_to_no_task_after_it_loses_power",
    ),
)
