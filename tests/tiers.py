"""Assigns every test to exactly one tier, and defines the runs that ``--tier`` selects from the tiers."""

from __future__ import annotations

from pathlib import Path

import pytest

TESTS = Path(__file__).parent
QUICK_PATHS = ("smoke", "sim/test_short_run.py", "unit", "golden")
"""The longest tests come first."""
TIERS = ("quick", "check", "integration", "system", "slow", "explore")
RUNS = (*TIERS, "gate", "ci", "rest", "servers")
"""`quick`, `check`, `ci`, `rest`, and `servers` together run every test exactly once. `ci` includes `gate`."""
CHANGED = "changed"
"""The run that takes tests of any tier from the files that ``tests/changes.py`` selects."""
PATHS = {"quick": QUICK_PATHS, "check": ("tidy",)}
"""Where to collect these runs. The others collect every directory, so that they can't miss a test."""
REAL_PROCESS_DIRECTORIES = ("process", "chaos", "conformance", "container")
GATE_FILES = (
    # Data loss
    "process/cluster/test_backup.py",
    "process/cluster/test_former_managers.py",
    "process/databases/test_archive.py",
    "process/databases/test_postgres_server.py",
    "process/volumes/test_foreign_writers.py",
    "process/volumes/test_one_writer.py",
    "process/volumes/test_pinned_volumes_end_to_end.py",
    "process/raft/test_raft_processes.py",
    "process/supervisor/test_state_directories.py",
    "process/volume_backups/test_volume_backups.py",
    "process/volume_moves/test_volume_moves.py",
    # Permissions
    "process/permissions/test_addon_privileges.py",
    "process/supervisor/test_fork_server.py",
    "process/permissions/test_host_isolation.py",
    "process/certificates/test_join_tokens.py",
    "process/permissions/test_operator_deployments.py",
    "process/permissions/test_operator_images.py",
    "process/drivers/test_process_isolation.py",
    "process/permissions/test_task_users.py",
    "process/permissions/test_sensitive_value_redaction.py",
    "process/permissions/test_stack_scoped_permissions.py",
    "process/networks/test_task_firewall.py",
    # Structure
    "process/supervisor/test_feature_removal.py",
    # Upgrades
    "chaos/test_upgrades.py",
    "process/upgrades/test_previous_release.py",
    "process/agent/test_taskd_survival.py",
)
"""The tests of real processes that the gate always runs."""
CI_PATHS = (
    "container/",
    # Data
    "chaos/test_environment_faults.py",
    "chaos/test_store_kills.py",
    "chaos/test_whole_nodes.py",
    "process/agent/test_agent_disk.py",
    "process/agent/test_build_limits.py::test_build_reaches_",
    "process/agent/test_leases.py",
    "process/applications/test_sqlite_applications.py",
    "process/applications/test_written_files.py::test_next_task_",
    "process/cli/test_first_run.py",
    "process/cluster/test_leaving.py",
    "process/databases/",
    "process/images/test_needed_images.py",
    "process/provisioning/test_installation_repair.py",
    "process/provisioning/test_node_unit.py",
    "process/provisioning/test_python_copy.py",
    "process/provisioning/test_uninstall.py",
    "process/raft/",
    "process/recovery/",
    "process/supervisor/test_node_options.py",
    "process/swarm_migration/",
    "process/upgrades/test_released_databases.py",
    "process/volume_backups/",
    "process/volume_moves/",
    "process/volumes/",
    # Permissions
    "process/agent/test_secret_variables.py",
    "process/cluster/test_locked_managers.py",
    "process/dashboard_access/test_access_routes.py",
    "process/data_plane/test_http_policies.py",
    "process/data_plane/test_mesh.py",
    "process/data_plane/test_task_sockets.py",
    "process/drivers/test_container_secret_variables.py",
    "process/drivers/test_node_addresses.py",
    "process/drivers/test_process_exec_isolation.py",
    "process/drivers/test_sandbox.py",
    "process/drivers/test_sandbox_probe.py",
    "process/gateway/test_manager_listeners.py",
    "process/images/test_registry_logins.py",
    "process/nat/test_nat_traffic.py",
    "process/networks/test_forwarding.py",
    "process/permissions/",
    "process/supervisor/test_supervisor_command.py::test_secrets_",
    "process/upgrades/test_upgrade_discovery.py",
)
"""The further tests of real processes that CI always runs. A new file in one of these directories is included."""
LONG_TESTS = {
    "chaos/test_databases.py": "process/databases/test_postgres_members.py",
    "chaos/test_rootless_failover.py": "process/databases/test_postgres_members.py",
    "process/applications/test_git_follow.py": "shell/applications/test_followed_branches.py",
    "process/applications/test_listed_packages.py": "shell/applications/test_conda_packages.py",
    "process/applications/test_team.py": "process/permissions/test_operator_deployments.py",
    "process/cluster/test_disaster_recovery_guide.py": "process/volume_backups/test_volume_backups.py",
    "process/databases/test_administration_commands.py": "shell/databases/test_password_rotation.py",
    "process/databases/test_cluster_destination.py": "shell/databases/test_cluster_copies.py",
    "process/databases/test_cluster_loss.py": "shell/databases/test_data_recovery.py",
    "process/databases/test_dashboard_databases.py": "process/cli/test_first_run.py",
    "process/databases/test_database_commands.py": "process/databases/test_rootless_databases.py",
    "process/databases/test_database_workload.py": "process/databases/test_stack_database_changes.py",
    "process/databases/test_high_availability_commands.py": "shell/databases/test_database_conversions.py",
    "process/databases/test_installed_node.py": "process/upgrades/test_released_databases.py",
    "process/databases/test_member_status.py": "unit/databases/test_database_members.py",
    "process/databases/test_minimal_host.py::test_postgres_": "process/cli/test_first_run.py",
    "process/databases/test_operator_recovery.py": "process/databases/test_stored_engine_locks.py",
    "process/databases/test_recipes.py": "process/volumes/test_foreign_writers.py",
    "process/databases/test_recovery.py": "process/databases/test_archive.py",
    "process/databases/test_remote_copies.py": "process/upgrades/test_released_databases.py",
    "process/databases/test_restore_history.py": "sim/test_database_history.py",
    "process/databases/test_runtimes.py": "shell/images/test_runtime_cache.py",
    "process/databases/test_stack_databases.py": "process/databases/test_stack_database_changes.py",
    "process/permissions/test_app_sharing.py": "shell/permissions/test_shared_applications.py",
    "process/permissions/test_shared_cluster_guide.py": "process/permissions/test_stack_scoped_permissions.py",
    "process/provisioning/test_installation_repair.py::test_upgraded_": "process/provisioning/test_python_copy.py",
    "process/recovery/test_total_loss_remedies.py": "unit/databases/test_total_loss.py",
    "process/recovery/test_enable_command.py": "unit/recovery/test_enabled_backups.py",
    "process/recovery/test_cluster_volumes.py": "unit/volume_backups/test_cluster_jobs.py",
    "process/recovery/test_recovery_failures.py": "process/recovery/test_recovery_kit.py",
    "process/recovery/test_state_backups.py": "shell/recovery/test_state_store.py",
    "process/recovery/test_total_loss.py": "process/recovery/test_recovery_kit.py",
    "process/releases/test_reference_workload.py": "sim/test_ordinary_edits.py",
    "process/swarm_migration/test_swarm_migration_guide.py": "shell/swarm_migration/test_stack_migration.py",
    "process/upgrades/test_previous_release.py::test_separately_": "chaos/test_upgrades.py",
    "process/upgrades/test_upgrade_with_database.py": "process/upgrades/test_released_databases.py",
    "process/upgrades/test_upgraded_nodes.py": "process/upgrades/test_previous_release.py",
    "process/volumes/test_database_on_three_hosts.py": "process/volumes/test_pinned_volumes_end_to_end.py",
    "process/volumes/test_single_databases.py": "process/volumes/test_foreign_writers.py",
}
"""The tests of data or permissions that only `make test-full` runs, by ID prefix, each with its closest test in CI."""
REPEATED_CASES = {
    "process/applications/test_sqlite_applications.py": ("[none]", "[confined]"),
    "process/cluster/test_leaving.py": ("test_tasks_get_stop_signal", "test_supervisor_down_stops_containers"),
    "process/databases/test_archive.py": ("[16]",),
    "process/databases/test_minimal_host.py": ("test_valkey_life_cycle",),
    "process/databases/test_postgres_members.py": ("[switchover]", "[launcher.py]"),
    "process/provisioning/test_uninstall.py": ("test_host_that_left",),
    "process/volume_backups/test_volume_backup_destinations.py": ("[moto]",),
    "process/volume_moves/test_docker_volume_moves.py": ("test_volume_move_loses_no_data_when_node_dies",),
    "process/volume_moves/test_interrupted_moves.py": ("while it is copied",),
    "sim/test_ordinary_edits.py": ("test_further_year",),
}
"""Parts of the names of cases that only `make test-full` runs, because CI has another run of the same fault or step."""
SERVER_FILES = (
    "process/agent/test_build_limits_v2.py",
    "process/nat/test_nat_servers.py",
    "process/provisioning/test_rented_servers.py",
    "process/provisioning/test_small_server.py",
    "process/upgrades/test_cgroup_repair.py",
)
"""Virtual machines need the CPUs to themselves."""
SYSTEM_DIRECTORIES = ("chaos", "container")
SYSTEM_MARKERS = ("system", "docker", "netns", "chaos", "skipif")
"""A test with a ``skipif`` condition has a requirement, so it belongs to the tier in which CI meets all requirements."""


def directory_of(file: Path) -> str:
    """Return the directory of tests/ that contains a file at any depth. It determines how the file's tests run."""
    return file.relative_to(TESTS).parts[0]


def needs_system(item: pytest.Item) -> bool:
    """Return whether a test needs root or a system package."""
    return directory_of(item.path) in SYSTEM_DIRECTORIES or any(map(item.get_closest_marker, SYSTEM_MARKERS))


def tier_of(item: pytest.Item) -> str:
    path = item.path.relative_to(TESTS)
    for tier in ("explore", "slow"):
        if item.get_closest_marker(tier):
            return tier
    if needs_system(item):
        return "system"
    if any(map(path.is_relative_to, QUICK_PATHS)):
        return "quick"
    return "check" if path.parts[0] == "tidy" else "integration"


def is_selected(item: pytest.Item, run: str) -> bool:
    """Return whether a run includes a test. Besides its own tests, `explore` runs every test that depends on the seed."""
    tier = tier_of(item)
    if run == CHANGED:
        return tier != "slow" or item.nodeid.partition("::")[0] in item.config.getoption("--with-slow")
    if run not in TIERS:
        own = "rest" if tier == "slow" else run_of(item.nodeid)
        return tier not in PATHS and (run == own or (run, own) == ("ci", "gate"))
    return tier == run or (run == "explore" and tier != "slow" and _is_randomized(item))


def run_of(test: str) -> str:
    """Return the smallest of the runs `gate`, `ci`, `rest`, and `servers` that lists a test's ID."""
    name = test.removeprefix("tests/")
    if name.startswith(SERVER_FILES):
        return "servers"
    file, _, case = name.partition("::")
    if name.startswith(tuple(LONG_TESTS)) or any(each in case for each in REPEATED_CASES.get(file, ())):
        return "rest"
    if name.partition("/")[0] not in REAL_PROCESS_DIRECTORIES or name.startswith(GATE_FILES):
        return "gate"
    return "ci" if name.startswith(CI_PATHS) else "rest"


def _is_randomized(item: pytest.Item) -> bool:
    is_generated = item.get_closest_marker("hypothesis") or directory_of(item.path) == "fuzz"
    return bool(is_generated) or hasattr(getattr(item, "module", None), "SEED")
