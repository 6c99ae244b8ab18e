"""Planted bugs that lose data or report a false success. Each names the one test function that must detect it."""

from __future__ import annotations

from tests.mutations.planted import Planted


def _bug(file: str, description: str, before: str, after: str, test: str) -> Planted:
    return _core_bug(f"features/{file}", description, before, after, test)


def _image_bug(file: str, description: str, before: str, after: str, test: str) -> Planted:
    units = (f"tests/shell/images/test_image_cleanup.py::test_{test}",)
    return Planted(description=description, file=f"services/agent/{file}", before=before, after=after, units=units)


def _core_bug(file: str, description: str, before: str, after: str, test: str) -> Planted:
    return Planted(
        description=description, file=f"services/{file}", before=before, after=after, units=(f"tests/{test}",)
    )


def _directory_bug(file: str, description: str, before: str, after: str, test: str) -> Planted:
    return _core_bug(f"agent/{file}", description, before, after, test)


DATA_SAFETY = (
    _directory_bug(
        "core/app_files.py",
        "a release deletes a file that the application has changed",
        "            if is_unchanged or is_disposable:",
        "            if True:",
        "property/test_app_directory.py::test_directory_matches_model",
    ),
    _directory_bug(
        "drivers/file_trees.py",
        "the node follows a task's link",
        " | os.O_NOFOLLOW",
        "",
        "shell/applications/test_app_directories.py::test_links_are_never_followed",
    ),
    _image_bug(
        "shell/image_stores.py",
        "the layers of a corrupt manifest are deleted",
        ".union(*damaged)",
        "",
        "layers_outlive_corrupt_manifest_of_needed_image",
    ),
    _image_bug(
        "shell/image_stores.py",
        "a repeated push loses its lease",
        "arrived - renewed",
        "arrived",
        "second_push_of_current_image_outlives_its_service",
    ),
    _image_bug(
        "shell/image_stores.py",
        "blobs are deleted with an expired list",
        "SystemClock().monotonic() >= deadline",
        "False",
        "cleanup_fails_when_store_is_locked_or_list_expires",
    ),
    _image_bug(
        "core/blob_cleanup.py",
        "a shared layer is deleted with an unneeded image",
        "not users[key] and ",
        "",
        "urgent_cleanup_retains_needed_and_leased_images",
    ),
    _image_bug(
        "core/blob_cleanup.py",
        "a layer is deleted during its upload",
        " and not blobs[key].is_leased",
        "",
        "layer_of_unfinished_upload_outlives_unneeded_image",
    ),
    _image_bug(
        "shell/image_stores.py",
        "blobs are deleted with an unconfirmed list",
        "not await self._needed.refresh() or (needs",
        "(needs",
        "nothing_is_deleted_unless_leader_confirms_list",
    ),
    _image_bug(
        "shell/needed_images.py",
        "blobs are deleted with a truncated list",
        " and self._list.is_complete",
        "",
        "nothing_is_deleted_unless_leader_confirms_list",
    ),
    _image_bug(
        "shell/image_stores.py",
        "blobs are deleted before a cluster restore",
        "listed.has_cluster_store",
        "True",
        "nothing_is_deleted_unless_leader_confirms_list",
    ),
    _image_bug(
        "shell/image_stores.py",
        "an upload displaces a previous version",
        "len(listed.rollback) - listed.optional_count",
        "0",
        "older_releases_make_way_only_for_whole_image_that_then_fits",
    ),
    _image_bug(
        "shell/image_stores.py",
        "a rejected upload deletes older releases",
        "[] if with_older and missing else taken",
        "taken",
        "older_releases_make_way_only_for_whole_image_that_then_fits",
    ),
    Planted(
        description="unpacked files are freed while the needed images are unknown",
        file="services/agent/core/cleanup.py",
        before="if not retention.is_known:",
        after="if False:",
        units=("tests/shell/images/test_unpacked_cleanup.py::test_cleanup_frees_only_unneeded_versions",),
    ),
    Planted(
        description="a running task's unpacked files are freed",
        file="services/agent/core/cleanup.py",
        before="candidates - needed - used",
        after="candidates - needed",
        units=("tests/shell/images/test_unpacked_cleanup.py::test_cleanup_frees_only_unneeded_versions",),
    ),
    Planted(
        description="a rollback version's last copy is freed",
        file="services/agent/core/cleanup.py",
        before="self.rollback - self.stored if",
        after="frozenset() if",
        units=("tests/shell/images/test_unpacked_cleanup.py::test_cleanup_frees_only_unneeded_versions",),
    ),
    Planted(
        description="a starting task's image is freed",
        file="services/agent/drivers/process/image_cache.py",
        before="held | retention.unpacked",
        after="retention.unpacked",
        units=("tests/shell/images/test_unpacked_cleanup.py::test_cleanup_spares_files_of_starting_task",),
    ),
    Planted(
        description="a directory is freed before its image has a record",
        file="services/agent/drivers/process/image_cache.py",
        before="self._claims[image].add(name)",
        after="pass",
        units=("tests/shell/images/test_unpacked_cleanup.py::test_cleanup_spares_files_of_starting_task",),
    ),
    Planted(
        description="a file that a finished task changed is freed",
        file="services/agent/drivers/process/storage.py",
        before="all(left == right for",
        after="all(True for",
        units=("tests/shell/images/test_unpacked_cleanup.py::test_cleanup_retains_files_that_finished_task_wrote",),
    ),
    Planted(
        description="a finished task's database is freed although it has a journal",
        file="services/agent/drivers/process/storage.py",
        before="not _has_journal(name, names) and ",
        after="",
        units=("tests/shell/images/test_unpacked_cleanup.py::test_cleanup_retains_files_that_finished_task_wrote",),
    ),
    _image_bug(
        "shell/image_stores.py",
        "blobs are deleted with the list from before the confirmation",
        "refresh() or (needs := await self._settle()) is None",
        "refresh() or await self._settle() is None",
        "nothing_is_deleted_unless_leader_confirms_list",
    ),
    _image_bug(
        "shell/image_stores.py",
        "the image of a local task is deleted",
        "(*listed.current, *self._task_images())",
        "listed.current",
        "urgent_cleanup_retains_needed_and_leased_images",
    ),
    _bug(
        "recovery/workflows/recover.py",
        "restored images can be deleted before their services exist",
        "held_images=tuple(each.name for each in self._state.images)",
        "held_images=()",
        "shell/recovery/test_incomplete_recovery.py::test_restored_images_are_needed_until_recovery_ends",
    ),
    _bug(
        "recovery/workflows/recover.py",
        "a rehearsal continues the backups of the real cluster",
        "is_rehearsal=self._request.is_rehearsal,\n                secrets",
        "is_rehearsal=False,\n                secrets",
        "shell/recovery/test_incomplete_recovery.py::test_rehearsal_pauses_cluster_and_does_not_continue_backups",
    ),
    _bug(
        "recovery/workflows/recover.py",
        "a rehearsal is planned as a real recovery",
        "is_rehearsal=self._request.is_rehearsal,\n            now",
        "is_rehearsal=False,\n            now",
        "shell/recovery/test_incomplete_recovery.py::test_rehearsal_pauses_cluster_and_does_not_continue_backups",
    ),
    _bug(
        "recovery/programs/requests.py",
        "the images of earlier states are pruned",
        ", *(*each.images for each in labels if each)}",
        "}",
        "shell/recovery/test_state_store.py::test_images_are_read_once_and_kept_while_state_needs_them",
    ),
    _bug(
        "recovery/programs/requests.py",
        "an outage makes a recovery use an older state",
        "cause = error.message\n                list_snapshots(repository)",
        "cause = error.message",
        "shell/recovery/test_state_store.py::test_outage_is_not_reported_as_damaged_state",
    ),
    _bug(
        "applications/git/follow/follower.py",
        "a follower's killed deployment counts as a success",
        """replace(failure, error=f"the deployment's process exited with code {code}")""",
        "failure",
        "shell/applications/test_follow_remote.py::test_killed_deployment_is_reported_as_failure",
    ),
    _bug(
        "applications/cluster_builds/input_digest.py",
        "a plan misses the change of a file that only the build reads",
        "(*request.files, *request.build_only_files)",
        "request.files",
        "shell/applications/test_dry_run.py::test_dry_run_detects_change_of_file_that_only_build_reads",
    ),
    _bug(
        "databases/programs/archive/restore.py",
        "a restore ignores --at",
        "if self.plan.stop_at is not None:",
        "if False:",
        "process/databases/test_archive.py::test_archive_restores_exact_times_in_either_order",
    ),
    _bug(
        "databases/programs/archive/restore.py",
        "a truncated restore succeeds",
        "if parse_lsn(replay.lsn) < self.plan.min_lsn:",
        "if False:",
        "process/databases/test_archive.py::test_restore_fails_instead_of_omitting_damaged_or_missing_wal",
    ),
    _bug(
        "databases/programs/archive/restore.py",
        "a damaged base backup is accepted",
        "if check.process.returncode:",
        "if False:",
        "process/databases/test_archive.py::test_restore_test_runs_no_application_code_and_reports_damage",
    ),
    _bug(
        "databases/programs/server/volume.py",
        "two servers can lock one volume",
        "mode | fcntl.LOCK_NB",
        "fcntl.LOCK_SH | fcntl.LOCK_NB",
        "shell/databases/test_data_safeguards.py::test_volume_cannot_be_locked_until_its_server_releases_it",
    ),
    _bug(
        "databases/workflows/availability.py",
        "an outdated member becomes the single server",
        "return lease.last_holder_slot == FIRST_SLOT",
        "return True",
        "shell/databases/test_database_conversions.py"
        "::test_first_volume_starts_alone_only_when_its_member_was_last_primary",
    ),
    _bug(
        "databases/workflows/upgrade.py",
        "an upgrade promotes an outdated copy",
        "return is_same and definitions.is_scaled_down(server)",
        "return True",
        "shell/databases/test_data_safeguards.py::test_resumed_upgrade_rejects_copy_when_original_has_run_since",
    ),
    _bug(
        "volume_backups/core/restore_target.py",
        "a restore replaces available data",
        "if available is not None:",
        "if False:",
        "unit/volume_backups/test_restore_target.py::test_restore_is_rejected_when_volume_data_is_still_available",
    ),
    _bug(
        "volume_moves/programs/receiver.py",
        "a move accepts a damaged copy",
        "entries, with_content=True)",
        "entries, with_content=False)",
        "unit/volume_moves/test_volume_transfer.py::test_move_fails_when_copy_is_damaged_on_disk",
    ),
    _bug(
        "swarm_migration/core/volume_checks.py",
        "a stack migrates although its volume is missing",
        "describe_missing_volume(view, pinned), rejects=True",
        "describe_missing_volume(view, pinned), rejects=False",
        "shell/swarm_migration/test_stack_migration.py::test_move_is_rejected_when_pinned_volume_is_missing",
    ),
    _core_bug(
        "releases/workflows/previews/previews.py",
        "an expiring preview deletes a volume that existed before it",
        " if not _find_matching_volume_keys(file.name, each, keys))",
        ")",
        "unit/cli/test_preview_environments.py::test_preview_volumes_still_expire_after_redeployment",
    ),
    _bug(
        "volume_moves/programs/scanning.py",
        "a move takes data for zeros if its chunk starts with zeros",
        "ZEROS[: length - offset], offset)",
        "ZEROS[: length - offset])",
        "unit/volume_moves/test_volume_transfer.py::test_move_copies_data_between_blocks_of_zeros",
    ),
    *(
        Planted(
            description=f"cleanup removes a Docker image {condition}",
            file=f"services/agent/drivers/docker/{module}.py",
            before=before,
            after=after,
            units=(
                "tests/unit/agent/test_docker_image_rules.py::test_pulled_image_is_removed_only_when_nothing_protects_it",
            ),
        )
        for module, condition, before, after in (
            ("owned_images", "that the engine had before the pull", "image.id not in foreign_ids", "True"),
            ("owned_images", "without the leader's list", "if not retention.is_known:", "if False:"),
            ("owned_images", "that a service needs", "*retention.current, ", ""),
            ("owned_images", "that a rollback can't pull again", "*rollback, ", ""),
            ("owned_images", "that was tagged meanwhile", " or not latest.names <= image.names", ""),
            ("image_rules", "that a user tagged", " and image.names <= owned[image.id]", ""),
            ("image_rules", "that a container uses", " and image.id not in in_use", ""),
            ("image_rules", "that a user built on", "each.is_built_on(image)", "False"),
        )
    ),
)
